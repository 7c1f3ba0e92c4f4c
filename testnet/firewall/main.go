// Enforces the NetworkPolicies of a testnet's cluster with the firewall of kube-router, as k3s does.
// The arguments are the kubeconfig and the name of the Kubernetes node.
package main

import (
	"log"
	"os"
	"sync"

	"github.com/cloudnativelabs/kube-router/v2/pkg/controllers/netpol"
	"github.com/cloudnativelabs/kube-router/v2/pkg/healthcheck"
	"github.com/cloudnativelabs/kube-router/v2/pkg/options"
	"github.com/cloudnativelabs/kube-router/v2/pkg/svcip"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/clientcmd"
)

type watches struct {
	pods, namespaces, policies cache.SharedIndexInformer
}

func (w watches) Pods() cache.SharedIndexInformer            { return w.pods }
func (w watches) Namespaces() cache.SharedIndexInformer      { return w.namespaces }
func (w watches) NetworkPolicies() cache.SharedIndexInformer { return w.policies }

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	client := kubernetes.NewForConfigOrDie(must(clientcmd.BuildConfigFromFlags("", os.Args[1])))
	config := options.NewKubeRouterConfig()
	config.EnableIPv4, config.HostnameOverride = true, os.Args[2]
	config.ClusterIPCIDRs = []string{"10.96.0.0/16"}
	// Without this, a new pod has no limits until the firewall has learned its address.
	config.NetPolDefaultDeny = true

	factory, never := informers.NewSharedInformerFactory(client, 0), make(chan struct{})
	watched := watches{
		factory.Core().V1().Pods().Informer(),
		factory.Core().V1().Namespaces().Informer(),
		factory.Networking().V1().NetworkPolicies().Informer(),
	}
	factory.Start(never)
	factory.WaitForCacheSync(never)

	iptables, ipsets, err := netpol.NewIPTablesHandlers(config)
	must(iptables, err)
	ranges := must(svcip.NewValidator(svcip.Config{ClusterIPCIDRs: config.ClusterIPCIDRs, EnableIPv4: true}))
	firewall := must(netpol.NewNetworkPolicyController(
		client, config, watched, &sync.Mutex{}, nil, iptables, ipsets, ranges, nil))

	heartbeats := make(chan *healthcheck.ControllerHeartbeat)
	var running sync.WaitGroup
	running.Add(1)
	go firewall.Run(heartbeats, never, &running)
	for range heartbeats {
	}
}
