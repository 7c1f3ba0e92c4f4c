// Command vcsim runs VMware's simulator of a vCenter for krake-testnet.
//
// Usage: vcsim DIRECTORY PORT. The directory has cert.pem, key.pem and password.
package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"log"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"sync/atomic"

	"github.com/vmware/govmomi/simulator"
	"github.com/vmware/govmomi/simulator/vpx"
	"github.com/vmware/govmomi/vim25/methods"
	"github.com/vmware/govmomi/vim25/mo"
	"github.com/vmware/govmomi/vim25/soap"
	"github.com/vmware/govmomi/vim25/types"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// tools reports a guest address after a machine is powered on, as VMware Tools would.
type tools struct {
	types.ManagedObjectReference
	count atomic.Uint32
}

func (*tools) PutObject(*simulator.Context, mo.Reference)                    {}
func (*tools) RemoveObject(*simulator.Context, types.ManagedObjectReference) {}

func (t *tools) UpdateObject(ctx *simulator.Context, object mo.Reference, changes []types.PropertyChange) {
	for _, change := range changes {
		if change.Name != "runtime.powerState" || change.Val != types.VirtualMachinePowerStatePoweredOn {
			continue
		}
		own := &simulator.Context{Context: context.Background(), Map: ctx.Map}
		go own.WithLock(object, func() {
			if vm, ok := own.Map.Get(object.Reference()).(*simulator.VirtualMachine); ok && vm.Guest.IpAddress == "" {
				// Loopback addresses keep a testnet's gateways from connecting to other hosts.
				n := t.count.Add(1)
				address := fmt.Sprintf("127.%d.%d.%d", network(vm), n/250%250, n%250+1)
				own.Update(vm, []types.PropertyChange{{Name: "guest.ipAddress", Val: address}})
			}
		})
	}
}

// network is the second part of a machine's address. The testnet answers only for 127.77.0.0/16.
func network(vm *simulator.VirtualMachine) int {
	for _, option := range vm.Config.ExtraConfig {
		if option := option.GetOptionValue(); option.Key == "guestinfo.userdata" {
			text, _ := base64.StdEncoding.DecodeString(fmt.Sprint(option.Value))
			if bytes.Contains(text, []byte("krake-testnet: silent")) {
				return 78
			}
		}
	}
	return 77
}

// fields announces changes of custom fields. A vCenter does that, and the simulator does not.
type fields struct{ *simulator.CustomFieldsManager }

func (f *fields) SetField(ctx *simulator.Context, request *types.SetField) soap.HasFault {
	entity, ok := ctx.Map.Get(request.Entity).(mo.Entity)
	if !ok {
		return &methods.SetFieldBody{Fault_: simulator.Fault("", &types.ManagedObjectNotFound{Obj: request.Entity})}
	}
	answer := f.CustomFieldsManager.SetField(ctx, request)
	ctx.WithLock(entity, func() {
		ctx.Update(entity, []types.PropertyChange{{Name: "customValue", Val: entity.Entity().CustomValue}})
	})
	return answer
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: vcsim DIRECTORY PORT")
	}
	file := func(name string) string { return filepath.Join(os.Args[1], name) }
	model := simulator.VPX()
	model.Host, model.Machine = 0, 1
	model.ServiceContent = vpx.ServiceContent
	id := sha256.Sum256(must(os.ReadFile(file("cert.pem"))))
	model.ServiceContent.About.InstanceUuid = fmt.Sprintf("%x-%x-%x-%x-%x", id[:4], id[4:6], id[6:8], id[8:10], id[10:16])
	must(0, model.Create())
	service, registry := model.Service, model.Map()
	service.RegisterSDK(registry)
	service.Listen = &url.URL{
		Host: "127.0.0.1:" + os.Args[2],
		User: url.UserPassword("krake", string(must(os.ReadFile(file("password"))))),
	}

	for _, host := range registry.All("HostSystem") {
		hardware := host.(*simulator.HostSystem).Summary.Hardware
		hardware.NumCpuThreads, hardware.MemorySize = 64, 512<<30
	}
	template := registry.Any("VirtualMachine").(*simulator.VirtualMachine)
	template.Name, template.Config.Name, template.Config.Template = "debian-12", "debian-12", true
	template.Runtime.PowerState = types.VirtualMachinePowerStatePoweredOff
	for _, device := range template.Config.Hardware.Device {
		if disk, ok := device.(*types.VirtualDisk); ok {
			disk.CapacityInKB, disk.CapacityInBytes = 512<<10, 512<<20
		}
	}
	site := registry.Get(*template.Parent).(*simulator.Folder).
		CreateFolder(service.Context, &types.CreateFolder{Name: "krake"}).(*methods.CreateFolderBody).Res.Returnval

	registry.AddHandler(&tools{ManagedObjectReference: types.ManagedObjectReference{Type: "Tools", Value: "tools"}})
	control := &control{service: service, registry: registry, folder: site, pool: *template.ResourcePool}
	control.restore(file("inventory.json"), template.Self)
	go control.save(file("inventory.json"))
	registry.Handler = control.intercept
	log.Fatal(http.ListenAndServeTLS(service.Listen.Host, file("cert.pem"), file("key.pem"), control.routes()))
}
