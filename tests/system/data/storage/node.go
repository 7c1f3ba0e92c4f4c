package main

import (
	"context"
	"errors"
	"log"
	"net"
	"os"
	"sync"
	"syscall"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"
)

const socket = "/var/lib/kubelet/plugins_registry/storage.sock"

// node mounts volumes for the kubelet.
type node struct {
	csi.UnimplementedNodeServer
	registration.UnimplementedRegistrationServer
	sync.Mutex
	// The volume at each target path.
	mounted map[string]string
}

func serveKubelet() {
	listener, err := net.Listen("unix", socket)
	if err != nil {
		log.Fatal(err)
	}
	server, own := grpc.NewServer(), &node{mounted: map[string]string{}}
	csi.RegisterNodeServer(server, own)
	registration.RegisterRegistrationServer(server, own)
	go func() { log.Fatal(server.Serve(listener)) }()
}

func (*node) GetInfo(context.Context, *registration.InfoRequest) (*registration.PluginInfo, error) {
	return &registration.PluginInfo{Type: registration.CSIPlugin, Name: driver, Endpoint: socket,
		SupportedVersions: []string{"1.0.0"}}, nil
}

func (*node) NotifyRegistrationStatus(context.Context, *registration.RegistrationStatus) (*registration.RegistrationStatusResponse, error) {
	return &registration.RegistrationStatusResponse{}, nil
}

func (*node) NodeGetInfo(context.Context, *csi.NodeGetInfoRequest) (*csi.NodeGetInfoResponse, error) {
	return &csi.NodeGetInfoResponse{NodeId: "node"}, nil
}

func (*node) NodeGetCapabilities(context.Context, *csi.NodeGetCapabilitiesRequest) (*csi.NodeGetCapabilitiesResponse, error) {
	return &csi.NodeGetCapabilitiesResponse{}, nil
}

// NodePublishVolume refuses a read-only mount beside another one, as drivers do that mount the
// device once for each pod.
func (n *node) NodePublishVolume(_ context.Context, asked *csi.NodePublishVolumeRequest) (*csi.NodePublishVolumeResponse, error) {
	n.Lock()
	defer n.Unlock()
	for target, volume := range n.mounted {
		if target == asked.TargetPath {
			return &csi.NodePublishVolumeResponse{}, nil
		} else if volume == asked.VolumeId && asked.Readonly {
			return nil, errors.New("already mounted")
		}
	}
	if err := os.MkdirAll(asked.TargetPath, 0o755); err != nil {
		return nil, err
	}
	if err := syscall.Mount(root+asked.VolumeId, asked.TargetPath, "", syscall.MS_BIND, ""); err != nil {
		return nil, err
	}
	n.mounted[asked.TargetPath] = asked.VolumeId
	return &csi.NodePublishVolumeResponse{}, nil
}

func (n *node) NodeUnpublishVolume(_ context.Context, asked *csi.NodeUnpublishVolumeRequest) (*csi.NodeUnpublishVolumeResponse, error) {
	n.Lock()
	defer n.Unlock()
	delete(n.mounted, asked.TargetPath)
	_ = syscall.Unmount(asked.TargetPath, syscall.MNT_DETACH)
	if err := os.Remove(asked.TargetPath); err != nil && !os.IsNotExist(err) {
		return nil, err
	}
	return &csi.NodeUnpublishVolumeResponse{}, nil
}
