// The controllers and webhooks of JobSet, KubeRay and the training operator in one process, for the
// cluster in KUBECONFIG. Their own binaries expect to run in a pod, and take three builds.
//
// It installs the manifests in ./kinds and ./webhooks, and prints a line when it is ready.
package main

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"time"

	kubeflowv1 "github.com/kubeflow/training-operator/pkg/apis/kubeflow.org/v1"
	"github.com/kubeflow/training-operator/pkg/config"
	"github.com/kubeflow/training-operator/pkg/controller.v1/common"
	"github.com/kubeflow/training-operator/pkg/controller.v1/pytorch"
	pytorchhooks "github.com/kubeflow/training-operator/pkg/webhooks/pytorch"
	rayv1 "github.com/ray-project/kuberay/ray-operator/apis/ray/v1"
	"github.com/ray-project/kuberay/ray-operator/controllers/ray"
	"github.com/ray-project/kuberay/ray-operator/controllers/ray/utils"
	"github.com/ray-project/kuberay/ray-operator/controllers/ray/utils/dashboardclient"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/client-go/kubernetes/scheme"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
	"sigs.k8s.io/controller-runtime/pkg/log/zap"
	"sigs.k8s.io/controller-runtime/pkg/manager"
	metrics "sigs.k8s.io/controller-runtime/pkg/metrics/server"
	"sigs.k8s.io/controller-runtime/pkg/webhook"
	jobset "sigs.k8s.io/jobset/api/jobset/v1alpha2"
	"sigs.k8s.io/jobset/pkg/controllers"
	jobsethooks "sigs.k8s.io/jobset/pkg/webhooks"
)

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func addJobSet(ctx context.Context, mgr ctrl.Manager) {
	client, events := mgr.GetClient(), mgr.GetEventRecorder("jobset")
	check(jobset.AddToScheme(mgr.GetScheme()))
	check(controllers.SetupJobSetIndexes(ctx, mgr.GetFieldIndexer()))
	check(controllers.NewJobSetReconciler(client, mgr.GetScheme(), events).SetupWithManager(mgr))
	check(jobsethooks.Setup(mgr))
}

func addTraining(mgr ctrl.Manager) {
	config.Config.PyTorchInitContainerImage = config.PyTorchInitContainerImageDefault
	check(kubeflowv1.AddToScheme(mgr.GetScheme()))
	check(pytorch.NewReconciler(mgr, common.GenNonGangSchedulerSetupFunc()).SetupWithManager(mgr, 1))
	check(pytorchhooks.SetupWebhook(mgr))
}

// jobAPI stands in for the job API of every Ray cluster. Only a RayService needs the other client.
type jobAPI struct {
	utils.ClientProvider
	server *httptest.Server
}

type dashboard = dashboardclient.RayDashboardClientInterface

func (api jobAPI) GetDashboardClient(
	context.Context, ctrl.Manager,
) func(*rayv1.RayCluster, string) (dashboard, error) {
	client := &dashboardclient.RayDashboardClient{}
	client.InitClient(api.server.Client(), api.server.URL, "")
	return func(*rayv1.RayCluster, string) (dashboard, error) { return client, nil }
}

func addRay(ctx context.Context, mgr ctrl.Manager) {
	succeeded := func(answer http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(answer, `{"status": "SUCCEEDED"}`)
	}
	api := jobAPI{server: httptest.NewServer(http.HandlerFunc(succeeded))}
	check(rayv1.AddToScheme(mgr.GetScheme()))
	check(ray.NewReconciler(mgr, ray.RayClusterReconcilerOptions{}).SetupWithManager(mgr, 1))
	check(ray.NewRayJobReconciler(ctx, mgr, ray.RayJobReconcilerOptions{}, api).SetupWithManager(mgr, 1))
}

func main() {
	ctrl.SetLogger(zap.New())
	ctx, cluster := ctrl.SetupSignalHandler(), ctrl.GetConfigOrDie()
	kinds := envtest.CRDInstallOptions{Paths: []string{"kinds"}, MaxTime: time.Minute}
	_, err := envtest.InstallCRDs(cluster, kinds)
	check(err)
	hooks := envtest.WebhookInstallOptions{Paths: []string{"webhooks"}}
	check(hooks.PrepWithoutInstalling())
	// The manifests of two operators have the same name.
	for index, hook := range hooks.ValidatingWebhooks {
		hook.Name += fmt.Sprint("-", index)
	}
	check(hooks.Install(cluster))
	mgr, err := ctrl.NewManager(cluster, ctrl.Options{
		Scheme:  scheme.Scheme,
		Metrics: metrics.Options{BindAddress: "0"},
		WebhookServer: webhook.NewServer(webhook.Options{
			Host:    hooks.LocalServingHost,
			Port:    hooks.LocalServingPort,
			CertDir: hooks.LocalServingCertDir,
		}),
	})
	check(err)
	addJobSet(ctx, mgr)
	addTraining(mgr)
	addRay(ctx, mgr)
	serves := func(context.Context) (bool, error) {
		return mgr.GetWebhookServer().StartedChecker()(nil) == nil, nil
	}
	check(mgr.Add(manager.RunnableFunc(func(ctx context.Context) error {
		check(wait.PollUntilContextTimeout(ctx, 50*time.Millisecond, time.Minute, true, serves))
		fmt.Println("ready")
		return nil
	})))
	check(mgr.Start(ctx))
}
