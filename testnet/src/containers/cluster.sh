#!/usr/bin/env bash
# The first process of a cluster. It starts all programs in /run/site, creates the file `ready`, and
# ends when one of them ends. The kernel then kills the others, and all containers.
set -euo pipefail
trap exit TERM

# The programs have fixed paths in /run, /var and /tmp, so each cluster gets its own.
mount -t proc proc /proc
mkdir -p var/lib var/log tmp /run/bin /run/cni
ln -sfn /run var/run
mount --bind var /var
mount --bind tmp /tmp
# containerd would try to write to the cgroup in which it was started.
for cgroup in $(findmnt --raw --noheadings --output TARGET --types cgroup,cgroup2); do
  mount -o remount,bind,ro "$cgroup"
done
mount --make-rshared /
busybox hostname "$SITE"
echo 1 >/proc/sys/net/ipv4/ip_forward

triple=$(uname -m)-linux-gnu
export HOME=/run/site KUBECONFIG=/run/site/kubeconfig
export LD_LIBRARY_PATH=/run/runtime/usr/lib/$triple:/run/runtime/lib/$triple
[ ! -d "/run/runtime/usr/lib/$triple/xtables" ] ||
  export XTABLES_LIBDIR=/run/runtime/usr/lib/$triple/xtables
for name in iptables{,-save,-restore} ip6tables{,-save,-restore}; do
  ln -s "$(command -v xtables-nft-multi)" "/run/bin/$name"
done
cp pods.conflist /run/cni/
iptables --table nat --numeric --list >/dev/null || {
  echo "the kernel needs nftables with NAT: sudo modprobe -a nf_tables nft_chain_nat nft_compat"
  exit 1
}

declare -A programs
start() {
  "$@" &>>"logs/$1.log" &
  programs[$1]=$!
}
check_programs() {
  for name in "${!programs[@]}"; do
    [ -d "/proc/${programs[$name]}" ] && continue
    echo "$name ended; the end of logs/$name.log:"
    tail -n 8 "logs/$name.log"
    exit 1
  done
}
await() {
  echo "waiting for: $*"
  until "$@" &>/dev/null; do
    check_programs
    sleep 0.5
  done
}
# Gives each LoadBalancer without a class an address in a range for tests. kube-proxy serves it.
load-balancer() {
  local waiting='{{if and (eq .spec.type "LoadBalancer") (not .spec.loadBalancerClass)
    (not .status.loadBalancer.ingress)}}{{.metadata.namespace}} {{.metadata.name}} {{.metadata.uid}}
    {{end}}'
  while sleep 1; do
    kubectl get services --all-namespaces --watch --output "go-template=$waiting" |
      while read -r namespace name uid; do
        assigned=198.18.$((16#${uid:0:2})).$((16#${uid:2:2}))
        kubectl patch service "$name" --namespace "$namespace" --subresource status --type merge \
          --patch "{\"status\": {\"loadBalancer\": {\"ingress\": [{\"ip\": \"$assigned\"}]}}}"
      done || true
  done
}

# Prints a Go template for each object of a kind, and for each change. It lists all objects again
# every minute, so that the reader retries after a failure.
follow() {
  while true; do
    kubectl get "$1" --all-namespaces --watch --request-timeout 1m --output "go-template=$2" ||
      sleep 1
  done
}
# Gives each claim of the default class a directory. The volume has the type `local`, because the
# kubelet ignores fsGroup for `hostPath`. As on a new disk, only root can write to it at first.
volumes=/tmp/hostpath_pv
provisioner() {
  follow persistentvolumeclaims '{{if and .metadata.annotations (not .spec.volumeName)
    (eq .spec.volumeMode "Filesystem") (eq "krake-testnet"
      (print (index .metadata.annotations "volume.kubernetes.io/storage-provisioner")))}}
    {{- .metadata.namespace}} {{.metadata.name}} {{.metadata.uid}} {{.spec.storageClassName}} {{
      .spec.resources.requests.storage}} {{range .spec.accessModes}}{{.}},{{end}}{{"\n"}}{{end}}' |
    while read -r namespace name uid class size modes; do
      (umask 022 && mkdir -p "$volumes/pvc-$uid") || continue
      kubectl create --validate=false --filename - <<END || true
apiVersion: v1
kind: PersistentVolume
metadata: {name: pvc-$uid, annotations: {pv.kubernetes.io/provisioned-by: krake-testnet}}
spec:
  claimRef:
    {apiVersion: v1, kind: PersistentVolumeClaim, namespace: "$namespace", name: "$name", uid: $uid}
  storageClassName: "$class"
  capacity: {storage: "$size"}
  accessModes: [$modes]
  persistentVolumeReclaimPolicy: Delete
  local: {path: $volumes/pvc-$uid}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]
END
    done
}
# Deletes the provisioner's volumes after their claims, unless they are to be retained.
reclaimer() {
  follow persistentvolumes '{{if and .metadata.annotations (eq .status.phase "Released")
    (eq .spec.persistentVolumeReclaimPolicy "Delete") (eq "krake-testnet"
      (print (index .metadata.annotations "pv.kubernetes.io/provisioned-by")))}}
    {{- .metadata.name}}{{"\n"}}{{end}}' |
    while read -r name; do
      rm -rf "${volumes:?}/${name:?}" || continue
      kubectl delete persistentvolume "$name" --ignore-not-found --wait=false || true
    done
}

# Prints the archive of an image with the files in image/root, and removes them. The arguments are
# its name and its configuration.
pack() {
  tar -C image/root --dereference --mode=go+rX -cf image/layer.tar .
  cat >image/config.json <<END
{"architecture": "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')", "os": "linux",
 "config": $2,
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <image/layer.tar | cut -c-64)"]}}
END
  cat >image/manifest.json <<END
[{"Config": "config.json", "RepoTags": ["$1"], "Layers": ["layer.tar"]}]
END
  tar -C image -cf - manifest.json config.json layer.tar
  rm -r image
}
# The guard and the movers run the current build of krake-node. Like the released image, this one
# has no shell, and its user is not root.
import_node() {
  local program=/run/krake/krake-node build libraries libc library directory
  build=$(stat --dereference --format '%s %y' $program)
  [ "$build" != "$(cat imported 2>/dev/null)" ] || return 0
  mkdir -p image/root/usr/bin
  ln -s $program image/root/usr/bin/
  libraries=$(LD_LIBRARY_PATH='' ldd $program | grep -o '/[^ ]*')
  libc=$(grep '/libc\.so' <<<"$libraries")
  # The image's loader knows none of the directories that this machine has added to its search.
  for library in $libraries; do
    [[ ${library##*/} = lib* ]] && directory=${libc%/*} || directory=${library%/*}
    mkdir -p "image/root$directory"
    ln -s "$library" "image/root$directory/"
  done
  pack "$NODE_IMAGE" '{"User": "65532:65532", "Env": ["PATH=/usr/bin"], "Entrypoint": ["krake-node"]}' |
    ctr --namespace k8s.io images import -
  echo "$build" >imported
}

# One image serves as workload and as pause container.
rm -rf image
if [ ! -e image.tar ]; then
  mkdir -p image/root/{bin,etc,tmp}
  chmod 1777 image/root/tmp
  cp "$(command -v busybox)" image/root/bin/
  busybox --list | grep -vx busybox | xargs -I{} ln image/root/bin/busybox image/root/bin/{}
  pack "$IMAGE" '{"Env": ["PATH=/bin"], "Cmd": ["sleep", "inf"]}' >image.new
  mv image.new image.tar
fi

etcd=http://127.0.0.1:2379
start etcd --data-dir etcd --listen-client-urls $etcd --advertise-client-urls $etcd
start containerd --config containerd.toml
# With WatchList, a watch without a version needs notifications of progress, which this etcd lacks.
start kube-apiserver --etcd-servers $etcd --advertise-address "$ADDRESS" --secure-port "$PORT" \
  --service-cluster-ip-range 10.96.0.0/16 --authorization-mode RBAC --allow-privileged \
  --tls-cert-file admin.crt --tls-private-key-file admin.key --client-ca-file ca.crt \
  --service-account-issuer https://kubernetes.default.svc \
  --service-account-key-file admin.crt --service-account-signing-key-file admin.key \
  --kubelet-client-certificate admin.crt --kubelet-client-key admin.key \
  --kubelet-preferred-address-types InternalIP --feature-gates WatchList=false
await ctr --namespace k8s.io images import image.tar
! "$HAS_GUARD" || import_node
await kubectl get --raw /readyz

# The class of an older testnet has another provisioner, and that field is immutable.
if kubectl get storageclass standard 2>/dev/null | grep kubernetes.io/host-path; then
  await kubectl delete storageclass standard --ignore-not-found
fi
start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
  --root-ca-file ca.crt --service-account-private-key-file admin.key \
  --enable-hostpath-provisioner --flex-volume-plugin-dir /run/flex
start kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
start kubelet --kubeconfig kubeconfig --config kubelet.json --volume-plugin-dir /run/flex \
  --node-ip "$ADDRESS" \
  --node-labels "topology.kubernetes.io/region=$SITE,topology.kubernetes.io/zone=$SITE-1"
# With these zeros, kube-proxy leaves the machine's sysctls alone.
start kube-proxy --kubeconfig kubeconfig --cluster-cidr "$PODS" --conntrack-max-per-core 0 \
  --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
start coredns -conf Corefile
if [ -d /run/firewall ]; then
  await kubectl patch node "$SITE" --patch "{\"spec\": {\"podCIDR\": \"$PODS\"}}"
  start kube-router kubeconfig "$SITE"
  await iptables --numeric --list KUBE-ROUTER-FORWARD
fi
start load-balancer
start provisioner
start reclaimer
await kubectl apply --server-side --force-conflicts --filename objects.json
await busybox nslookup -type=a kubernetes.default.svc.cluster.local "$ADDRESS"
# After a restart the API still has the old state of the pod, so ask the guard's container itself.
! "$HAS_GUARD" ||
  await kubectl exec --namespace krake-guard deployment/krake-guard -- krake-node --version
# A node finds the image of movers through this Lease.
! "$HAS_GUARD" || await kubectl get lease --namespace kube-system krake-guard
await kubectl get serviceaccount default
touch ready

wait -n "${programs[@]}" || true
check_programs
