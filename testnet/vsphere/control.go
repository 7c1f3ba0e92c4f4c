package main

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/vmware/govmomi/simulator"
	"github.com/vmware/govmomi/vim25/methods"
	"github.com/vmware/govmomi/vim25/mo"
	"github.com/vmware/govmomi/vim25/soap"
	"github.com/vmware/govmomi/vim25/types"
)

// control lets tests see the inventory, act as an operator, and inject faults.
type control struct {
	service      *simulator.Service
	registry     *simulator.Registry
	folder, pool types.ManagedObjectReference

	mutex    sync.Mutex
	faults   url.Values
	requests map[string]int
	// The sessions that were used, and whether they are dropped.
	sessions map[string]bool
}

func (c *control) routes() http.Handler {
	c.requests, c.sessions = map[string]int{}, map[string]bool{}
	mux := http.NewServeMux()
	mux.HandleFunc("POST /sdk", c.sdk)
	mux.HandleFunc("GET /testnet/inventory", c.inventory)
	mux.HandleFunc("POST /testnet/machine", c.machine)
	mux.HandleFunc("POST /testnet/erase", c.erase)
	mux.HandleFunc("POST /testnet/faults", func(_ http.ResponseWriter, r *http.Request) {
		c.mutex.Lock()
		defer c.mutex.Unlock()
		c.faults = r.URL.Query()
		for cookie := range c.sessions {
			c.sessions[cookie] = c.sessions[cookie] || c.faults.Has("drop-sessions")
		}
	})
	return mux
}

func (c *control) sdk(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return
	}
	r.Body = io.NopCloser(bytes.NewReader(body))
	cookie := r.Header.Get("Cookie")
	c.mutex.Lock()
	faults, isDropped := c.faults, c.sessions[cookie]
	c.sessions[cookie] = isDropped
	c.mutex.Unlock()
	if isDropped {
		r.Header.Del("Cookie")
	}
	if delay, err := time.ParseDuration(faults.Get("delay")); err == nil && bytes.Contains(body, []byte("<"+faults.Get("of"))) {
		select {
		case <-time.After(delay):
		case <-r.Context().Done():
			return
		}
	}
	c.service.ServeSDK(w, r)
}

func (c *control) intercept(ctx *simulator.Context, method *simulator.Method) (mo.Reference, types.BaseMethodFault) {
	c.mutex.Lock()
	c.requests[method.Name]++
	faults := c.faults
	c.mutex.Unlock()
	if faults.Get("no-room") == method.Name {
		return nil, &types.InsufficientMemoryResourcesFault{}
	}
	if faults.Get("no-host") == method.Name {
		return nil, &types.HostNotConnected{}
	}
	switch request := method.Body.(type) {
	case *types.RetrievePropertiesEx:
		if page, err := strconv.Atoi(faults.Get("page")); err == nil {
			request.Options.MaxObjects = int32(page)
		}
	case *types.SetField:
		if len(request.Value) > 255 && !faults.Has("long-values") {
			return nil, &types.InvalidArgument{InvalidProperty: "value"}
		}
		return &fields{take(ctx, method).(*simulator.CustomFieldsManager)}, nil
	case *types.CloneVM_Task:
		if faults.Has("clone-at") {
			return &slowTemplate{take(ctx, method).(*simulator.VirtualMachine), c}, nil
		}
	}
	return nil, nil
}

// take removes the object from a call, because a session prefers it to any other handler.
func take(ctx *simulator.Context, method *simulator.Method) mo.Reference {
	object := ctx.Map.Get(method.This)
	method.This = types.ManagedObjectReference{}
	return object
}

// slowTemplate holds its clones at the percentage that the fault `clone-at` names.
type slowTemplate struct {
	*simulator.VirtualMachine
	control *control
}

func (s *slowTemplate) CloneVMTask(ctx *simulator.Context, request *types.CloneVM_Task) soap.HasFault {
	// A task locks its entity while it runs, so this one names an entity that does not exist.
	entity := types.ManagedObjectReference{Type: "Clone", Value: request.Name}
	task := simulator.CreateTask(entity, "cloneVm", func(task *simulator.Task) (types.AnyType, types.BaseMethodFault) {
		own := s.control.context()
		own.Session = ctx.Session
		for range time.Tick(20 * time.Millisecond) {
			s.control.mutex.Lock()
			percent, err := strconv.Atoi(s.control.faults.Get("clone-at"))
			s.control.mutex.Unlock()
			if err != nil {
				break
			}
			own.WithLock(task, func() { task.Info.Progress = int32(percent) })
		}
		var answer soap.HasFault
		own.WithLock(s.VirtualMachine, func() { answer = s.VirtualMachine.CloneVMTask(own, request) })
		clone := own.Map.Get(answer.(*methods.CloneVM_TaskBody).Res.Returnval).(*simulator.Task)
		clone.Wait()
		if clone.Info.Error != nil {
			return nil, clone.Info.Error.Fault
		}
		return clone.Info.Result, nil
	})
	return &methods.CloneVM_TaskBody{Res: &types.CloneVM_TaskResponse{Returnval: task.Run(ctx)}}
}

func (c *control) context() *simulator.Context {
	ctx := *c.service.Context
	ctx.Context = context.Background()
	return &ctx
}

func (c *control) inventory(w http.ResponseWriter, _ *http.Request) {
	ctx, machines := c.context(), []map[string]any{}
	for _, entity := range c.registry.All("VirtualMachine") {
		vm := entity.(*simulator.VirtualMachine)
		ctx.WithLock(vm, func() {
			if vm.Config.Template {
				return
			}
			one := map[string]any{
				"name": vm.Name, "power": vm.Runtime.PowerState,
				"cpu": vm.Config.Hardware.NumCPU, "memoryMiB": vm.Config.Hardware.MemoryMB,
			}
			for _, device := range vm.Config.Hardware.Device {
				if disk, ok := device.(*types.VirtualDisk); ok {
					one["diskBytes"] = disk.CapacityInBytes
				}
			}
			for _, option := range vm.Config.ExtraConfig {
				if option := option.GetOptionValue(); strings.HasPrefix(option.Key, "guestinfo.") {
					one[option.Key] = option.Value
				}
			}
			machines = append(machines, one)
		})
	}
	below := func(parent types.ManagedObjectReference) []string {
		names := []string{}
		for _, entity := range c.registry.All(parent.Type) {
			if own := entity.Entity(); own.Parent != nil && *own.Parent == parent {
				names = append(names, own.Name)
			}
		}
		return names
	}
	marks := []string{}
	for _, one := range c.units() {
		marks = append(marks, one.Mark)
	}
	answer := map[string]any{"machines": machines, "folders": below(c.folder), "pools": below(c.pool), "marks": marks}
	c.mutex.Lock()
	answer["requests"] = c.requests
	text := must(json.Marshal(answer))
	c.mutex.Unlock()
	_, _ = w.Write(text)
}

// erase removes the custom values of the folders that have the `name`.
func (c *control) erase(_ http.ResponseWriter, r *http.Request) {
	ctx := c.context()
	for _, entity := range c.registry.All("Folder") {
		ctx.WithLock(entity, func() {
			if entity.Entity().Name == r.URL.Query().Get("name") {
				ctx.Update(entity, []types.PropertyChange{{Name: "customValue", Val: []types.BaseCustomFieldValue{}}})
			}
		})
	}
}

// machine powers off the machines whose names begin with `name`. With `destroy`, it removes them.
// If the request names properties, it sets only those.
func (c *control) machine(_ http.ResponseWriter, r *http.Request) {
	ctx := c.context()
	ctx.Session = &simulator.Session{Registry: simulator.NewRegistry()}
	var changes []types.PropertyChange
	for name, values := range r.URL.Query() {
		switch name {
		case "runtime.powerState":
			changes = append(changes, types.PropertyChange{Name: name, Val: types.VirtualMachinePowerState(values[0])})
		case "runtime.connectionState":
			changes = append(changes, types.PropertyChange{Name: name, Val: types.VirtualMachineConnectionState(values[0])})
		case "guest.ipAddress":
			changes = append(changes, types.PropertyChange{Name: name, Val: values[0]})
		}
	}
	if changes == nil {
		changes = []types.PropertyChange{{Name: "runtime.powerState", Val: types.VirtualMachinePowerStatePoweredOff}}
	}
	for _, entity := range c.registry.All("VirtualMachine") {
		vm := entity.(*simulator.VirtualMachine)
		if vm.Config.Template || !strings.HasPrefix(vm.Name, r.URL.Query().Get("name")) {
			continue
		}
		ctx.WithLock(vm, func() {
			ctx.Update(vm, changes)
			if r.URL.Query().Has("destroy") {
				vm.DestroyTask(ctx, &types.Destroy_Task{This: vm.Self})
			}
		})
	}
}
