package main

import (
	"bytes"
	"context"
	"encoding/json"
	"os"
	"time"

	"github.com/vmware/govmomi/object"
	"github.com/vmware/govmomi/simulator"
	"github.com/vmware/govmomi/vim25"
	"github.com/vmware/govmomi/vim25/mo"
	"github.com/vmware/govmomi/vim25/types"
)

// unit is what outlasts the simulator of an application's folder.
type unit struct {
	Mark     string
	Machines map[string]machine
	// The attributes of the folders in it, by their names.
	Folders map[string]string
}

func attribute(folder *mo.ManagedEntity) string {
	for _, value := range folder.CustomValue {
		return value.(*types.CustomFieldStringValue).Value
	}
	return ""
}

type machine struct {
	CPUs, MemoryMiB int32
	Options         map[string]any
}

func (c *control) units() map[string]*unit {
	ctx, units := c.context(), map[string]*unit{}
	byFolder := map[types.ManagedObjectReference]*unit{}
	for _, entity := range c.registry.All("Folder") {
		ctx.WithLock(entity, func() {
			if own := entity.Entity(); own.Parent != nil && *own.Parent == c.folder {
				one := &unit{attribute(own), map[string]machine{}, map[string]string{}}
				units[own.Name], byFolder[own.Self] = one, one
			}
		})
	}
	for _, entity := range c.registry.All("Folder") {
		ctx.WithLock(entity, func() {
			if own := entity.Entity(); own.Parent != nil && byFolder[*own.Parent] != nil {
				byFolder[*own.Parent].Folders[own.Name] = attribute(own)
			}
		})
	}
	for _, entity := range c.registry.All("VirtualMachine") {
		vm := entity.(*simulator.VirtualMachine)
		ctx.WithLock(vm, func() {
			if vm.Parent == nil || byFolder[*vm.Parent] == nil {
				return
			}
			one := machine{vm.Config.Hardware.NumCPU, vm.Config.Hardware.MemoryMB, map[string]any{}}
			for _, option := range vm.Config.ExtraConfig {
				one.Options[option.GetOptionValue().Key] = option.GetOptionValue().Value
			}
			byFolder[*vm.Parent].Machines[vm.Name] = one
		})
	}
	return units
}

// save keeps a file in line with the inventory, which the simulator has only in memory.
func (c *control) save(file string) {
	var saved []byte
	for range time.Tick(250 * time.Millisecond) {
		if text := must(json.Marshal(c.units())); !bytes.Equal(text, saved) {
			must(0, os.WriteFile(file+".new", text, 0o600))
			must(0, os.Rename(file+".new", file))
			saved = text
		}
	}
}

// restore creates what was saved. The machines are off, as after a power failure.
func (c *control) restore(file string, template types.ManagedObjectReference) {
	text, err := os.ReadFile(file)
	if os.IsNotExist(err) {
		return
	}
	ctx, units := context.Background(), map[string]unit{}
	must(0, json.Unmarshal(must(text, err), &units))
	client := must(vim25.NewClient(ctx, c.service))
	fields := object.NewCustomFieldsManager(client)
	mark := must(fields.Add(ctx, "krake.mark", "Folder", nil, nil)).Key
	for name, one := range units {
		folder := must(object.NewFolder(client, c.folder).CreateFolder(ctx, name))
		pool := must(object.NewResourcePool(client, c.pool).Create(ctx, name, types.DefaultResourceConfigSpec())).Reference()
		must(0, fields.Set(ctx, folder.Reference(), mark, one.Mark))
		for name, value := range one.Folders {
			must(0, fields.Set(ctx, must(folder.CreateFolder(ctx, name)).Reference(), mark, value))
		}
		for name, saved := range one.Machines {
			config := types.VirtualMachineConfigSpec{NumCPUs: saved.CPUs, MemoryMB: int64(saved.MemoryMiB)}
			for key, value := range saved.Options {
				config.ExtraConfig = append(config.ExtraConfig, &types.OptionValue{Key: key, Value: value})
			}
			place := types.VirtualMachineCloneSpec{Location: types.VirtualMachineRelocateSpec{Pool: &pool}}
			clone := must(object.NewVirtualMachine(client, template).Clone(ctx, folder, name, place))
			vm := object.NewVirtualMachine(client, must(clone.WaitForResult(ctx)).Result.(types.ManagedObjectReference))
			must(0, must(vm.Reconfigure(ctx, config)).Wait(ctx))
		}
	}
}
