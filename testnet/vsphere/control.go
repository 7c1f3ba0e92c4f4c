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
	"github.com/vmware/govmomi/vim25/mo"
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
	switch request := method.Body.(type) {
	case *types.RetrievePropertiesEx:
		if page, err := strconv.Atoi(faults.Get("page")); err == nil {
			request.Options.MaxObjects = int32(page)
		}
	case *types.SetField:
		return &fields{ctx.Map.Get(method.This).(*simulator.CustomFieldsManager)}, nil
	}
	return nil, nil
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
	answer := map[string]any{"machines": machines, "folders": below(c.folder), "pools": below(c.pool)}
	c.mutex.Lock()
	answer["requests"] = c.requests
	text := must(json.Marshal(answer))
	c.mutex.Unlock()
	_, _ = w.Write(text)
}

// machine powers off the machines whose names begin with `name`. With `destroy`, it removes them.
func (c *control) machine(_ http.ResponseWriter, r *http.Request) {
	ctx := c.context()
	ctx.Session = &simulator.Session{Registry: simulator.NewRegistry()}
	for _, entity := range c.registry.All("VirtualMachine") {
		vm := entity.(*simulator.VirtualMachine)
		if vm.Config.Template || !strings.HasPrefix(vm.Name, r.URL.Query().Get("name")) {
			continue
		}
		ctx.WithLock(vm, func() {
			ctx.Update(vm, []types.PropertyChange{{Name: "runtime.powerState", Val: types.VirtualMachinePowerStatePoweredOff}})
			if r.URL.Query().Has("destroy") {
				vm.DestroyTask(ctx, &types.Destroy_Task{This: vm.Self})
			}
		})
	}
}
