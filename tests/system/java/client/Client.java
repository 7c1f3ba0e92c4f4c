package client;

import io.fabric8.kubernetes.api.model.ConfigMap;
import io.fabric8.kubernetes.api.model.ConfigMapBuilder;
import io.fabric8.kubernetes.api.model.HasMetadata;
import io.fabric8.kubernetes.api.model.Pod;
import io.fabric8.kubernetes.api.model.PodSpec;
import io.fabric8.kubernetes.api.model.PodSpecBuilder;
import io.fabric8.kubernetes.api.model.apps.DeploymentBuilder;
import io.fabric8.kubernetes.api.model.batch.v1.JobBuilder;
import io.fabric8.kubernetes.client.KubernetesClient;
import io.fabric8.kubernetes.client.KubernetesClientBuilder;
import io.fabric8.kubernetes.client.Watcher;
import io.fabric8.kubernetes.client.WatcherException;
import io.fabric8.kubernetes.client.dsl.PodResource;
import io.fabric8.kubernetes.client.dsl.Resource;
import io.fabric8.kubernetes.client.http.WebSocket;
import io.fabric8.kubernetes.client.informers.ResourceEventHandler;
import java.io.BufferedReader;
import java.io.ByteArrayOutputStream;
import java.io.InputStreamReader;
import java.net.URI;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/** Uses the API of KUBECONFIG with fabric8's defaults, and prints each result as a line. */
public class Client {
  private static final long LIMIT_SECONDS = 120;

  private final KubernetesClient client = new KubernetesClientBuilder().build();
  private final BlockingQueue<String> events = new LinkedBlockingQueue<>();
  private String image;

  void main(String[] arguments) throws Exception {
    image = arguments[0];
    try (client) {
      watches();
      deployments();
      pods();
      jobs();
    }
  }

  private String nextEvent() throws InterruptedException {
    return events.poll(LIMIT_SECONDS, TimeUnit.SECONDS);
  }

  private PodSpec podSpec(String restartPolicy, String script) {
    return new PodSpecBuilder()
        .withRestartPolicy(restartPolicy)
        .withTerminationGracePeriodSeconds(1L)
        .addNewContainer()
        .withName("main")
        .withImage(image)
        .withCommand("sh", "-c", script)
        .endContainer()
        .build();
  }

  /** Adds a label with a JSON patch that the client computes from what it has read. */
  private <T extends HasMetadata> void label(Resource<T> resource) {
    T edited =
        resource.edit(
            object -> {
              object.getMetadata().getLabels().put("edited", "yes");
              // The status changes meanwhile, which must not count as a conflict.
              object.getMetadata().setResourceVersion(null);
              return object;
            });
    IO.println(edited.getKind() + " edited: " + edited.getMetadata().getLabels().get("edited"));
  }

  private void watches() throws InterruptedException {
    Resource<ConfigMap> settings =
        client.resource(
            new ConfigMapBuilder().withNewMetadata().withName("settings").endMetadata().build());
    var watcher =
        new Watcher<ConfigMap>() {
          @Override
          public void eventReceived(Action action, ConfigMap map) {
            events.add(action + " " + map.getData());
          }

          @Override
          public void onClose(WatcherException cause) {
            events.add("closed: " + cause);
          }
        };
    try (var _ = settings.watch(watcher)) {
      settings.create();
      IO.println("watch: " + nextEvent());
      settings.unlock().edit(map -> map.edit().addToData("color", "blue").build());
      IO.println("watch: " + nextEvent());
      settings.delete();
      IO.println("watch: " + nextEvent());
    }
  }

  private void deployments() throws InterruptedException {
    var labels = Map.of("app", "web");
    var handler =
        new ResourceEventHandler<Pod>() {
          @Override
          public void onAdd(Pod pod) {
            events.add("added");
          }

          @Override
          public void onUpdate(Pod before, Pod after) {}

          @Override
          public void onDelete(Pod pod, boolean isStateUnknown) {
            events.add("deleted");
          }
        };
    var deployment =
        new DeploymentBuilder()
            .withNewMetadata()
            .withName("web")
            .endMetadata()
            .withNewSpec()
            .withReplicas(1)
            .withNewSelector()
            .withMatchLabels(labels)
            .endSelector()
            .withNewTemplate()
            .withNewMetadata()
            .withLabels(labels)
            .endMetadata()
            .withSpec(podSpec("Always", "sleep inf"))
            .endTemplate()
            .endSpec()
            .build();
    try (var informer = client.pods().withLabels(labels).inform(handler)) {
      IO.println("informer has synced: " + informer.hasSynced());
      client.resource(deployment).create();
      var web = client.apps().deployments().withName("web");
      var ready = web.waitUntilReady(LIMIT_SECONDS, TimeUnit.SECONDS);
      IO.println("ready pods: " + ready.getStatus().getReadyReplicas());
      IO.println("informer: " + nextEvent());
      label(web);
      label(client.resource(informer.getStore().list().getFirst()));
      web.scale(2);
      IO.println("informer: " + nextEvent());
      web.withTimeout(LIMIT_SECONDS, TimeUnit.SECONDS).delete();
      IO.println("informer: " + nextEvent() + ", " + nextEvent());
    }
  }

  private void pods() throws Exception {
    var script = "echo served >/tmp/index.html; httpd -p 8080 -h /tmp; echo started; sleep inf";
    var server = new Pod().edit().withNewMetadata().withName("server").endMetadata();
    client.resource(server.withSpec(podSpec("Never", script)).build()).create();
    PodResource pod = client.pods().withName("server");
    var ready = pod.waitUntilReady(LIMIT_SECONDS, TimeUnit.SECONDS);
    IO.println("pod: " + ready.getStatus().getPhase());
    try (var log = pod.watchLog()) {
      var lines = new BufferedReader(new InputStreamReader(log.getOutput()));
      IO.println("followed log: " + lines.readLine());
    }
    IO.println("log: " + pod.getLog().strip());
    IO.println("log over a WebSocket: " + logOverWebSocket("server").strip());
    label(pod);
    var output = new ByteArrayOutputStream();
    try (var shell = pod.writingOutput(output).exec("sh", "-c", "echo inside; exit 3")) {
      int code = shell.exitCode().get(LIMIT_SECONDS, TimeUnit.SECONDS);
      IO.println("exec: " + output.toString().strip() + ", " + code);
    }
    try (var forward = pod.portForward(8080);
        var page = URI.create("http://127.0.0.1:" + forward.getLocalPort()).toURL().openStream()) {
      IO.println("port: " + new String(page.readAllBytes()).strip());
    }
    pod.withTimeout(LIMIT_SECONDS, TimeUnit.SECONDS).delete();
    IO.println("pod is deleted: " + (pod.get() == null));
  }

  private String logOverWebSocket(String pod) throws Exception {
    var text = new StringBuilder();
    var whole = new CompletableFuture<String>();
    var listener =
        new WebSocket.Listener() {
          @Override
          public void onMessage(WebSocket socket, ByteBuffer bytes) {
            text.append(StandardCharsets.UTF_8.decode(bytes));
            socket.request();
          }

          @Override
          public void onClose(WebSocket socket, int code, String reason) {
            whole.complete(text.toString());
          }
        };
    var path = "/api/v1/namespaces/" + client.getNamespace() + "/pods/" + pod + "/log";
    var request = client.getHttpClient().newWebSocketBuilder();
    request.uri(client.getMasterUrl().toURI().resolve(path)).subprotocol("binary.k8s.io");
    request.buildAsync(listener).get(LIMIT_SECONDS, TimeUnit.SECONDS);
    return whole.get(LIMIT_SECONDS, TimeUnit.SECONDS);
  }

  private void jobs() {
    var manifest =
        new JobBuilder()
            .withNewMetadata()
            .withName("count")
            .endMetadata()
            .withNewSpec()
            .withNewTemplate()
            .withSpec(podSpec("Never", "echo counted"))
            .endTemplate()
            .endSpec()
            .build();
    client.resource(manifest).create();
    var job = client.batch().v1().jobs().withName("count");
    var ended =
        job.waitUntilCondition(
            found -> found.getStatus().getCompletionTime() != null,
            LIMIT_SECONDS,
            TimeUnit.SECONDS);
    IO.println("succeeded pods: " + ended.getStatus().getSucceeded());
    IO.println("log of the Job: " + job.getLog().strip());
    label(job);
    job.withTimeout(LIMIT_SECONDS, TimeUnit.SECONDS).delete();
    IO.println("Job is deleted: " + (job.get() == null));
  }
}
