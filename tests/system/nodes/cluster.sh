#!/usr/bin/env bash
# Runs a command beside a Kubernetes cluster with two real nodes, `one` and `two`, and removes the cluster when the command ends.
#
#   cluster.sh --check                 prints why this machine cannot run the cluster, and then fails
#   cluster.sh DIRECTORY COMMAND...    DIRECTORY is what prepare.py filled; the cluster's logs are saved there
#
# A kubelet and kube-proxy rewrite kernel settings, cgroups and firewall rules. So the cluster runs in a user namespace whose root is an
# unprivileged user outside, with its own network, mounts, processes and cgroups, and no route out.
#
# COMMAND runs on the control plane's network, 10.77.0.1, and reaches Services through CoreDNS and its own kube-proxy, as a pod on a third
# node would. `on NODE COMMAND...` runs a command on a node, and `ip link set NODE down` cuts a node off.
set -euo pipefail
umask 022
controllers=(cpu cpuacct cpuset memory devices freezer blkio pids)
nodes=(one two)
outer_root=1000000000

retry() { for _ in $(seq 240); do "$@" &>/dev/null && return 0; sleep 1; done; "$@"; }
own_cgroup() { echo "/sys/fs/cgroup/$1$(sed -n "s/^[0-9]*:$1://p" /proc/self/cgroup)"; }
join_cgroups() { for group; do echo $BASHPID >"$group/cgroup.procs"; done; }

mount_cgroups() {
    mount -t tmpfs tmpfs /sys/fs/cgroup
    for each in "${controllers[@]}"; do mount --mkdir -t cgroup -o "$each" cgroup "/sys/fs/cgroup/$each"; done
}

require() { "${@:2}" &>/dev/null || { echo "the nodes need $1" && exit 1; }; }

check() {
    require Debian command -v apt-get
    require root test $EUID = 0
    require 'user namespaces' unshare --user --map-root-user --net --mount --cgroup --pid --fork --mount-proc true
    require 'the kernel module br_netfilter' unshare --net test -e /proc/sys/net/bridge
    require 'a TMPDIR that is not on an overlay file system' test "$(stat -f -c %T "${TMPDIR:-/tmp}")" != overlayfs
    for name in "${controllers[@]}"; do
        require "cgroup v1, with the $name controller mounted by itself" grep -q "^[0-9]*:$name:" /proc/self/cgroup
        require "a writable $name cgroup" test -w "$(own_cgroup "$name")"
    done
}

clean_up() {
    trap '' HUP INT TERM PIPE
    set +e
    { jobs -p | xargs -r kill -KILL; wait; } 2>/dev/null
    for group in "${groups[@]}"; do retry find "$group" -depth -type d -delete; done
    cp -r "$LAB/logs" "$cache"
    rm -rf "$LAB"
}

# The only part of the cluster that runs as the real root. It creates one cgroup below each of its own, and the user namespace.
outside() {
    check
    [[ $1 != --check ]] || return 0
    local tools=${TOOLS_DIR:-$HOME/.local/share/claimlock-tools}/nodes/bin holder cluster
    cache=$(realpath "$1") LAB=$(mktemp -d) groups=()
    trap clean_up EXIT
    export LAB KUBECONFIG=$LAB/kubeconfig
    mkdir "$LAB"/{bin,logs,tools,images}
    cp "$0" "$LAB/cluster.sh"
    install /dev/stdin "$LAB/bin/on" <<'SCRIPT'
#!/bin/sh
node=$1 && shift && exec nsenter --target "$(pgrep -P "$(cat "$LAB/$node/pid")")" --mount --net --pid "$@"
SCRIPT
    for name in "${controllers[@]}"; do
        groups+=("$(own_cgroup "$name")/nodes-$$")
        mkdir "${groups[-1]}"
    done
    for name in cpuset.cpus cpuset.mems; do cat "${groups[2]}/../$name" >"${groups[2]}/$name"; done
    echo 1 >"${groups[2]}/cgroup.clone_children"
    echo 8192 >"${groups[0]}/cpu.shares" # Otherwise the whole cluster weighs as much as one process.
    chown -R $outer_root:$outer_root "$LAB" "${groups[@]}"
    chmod 755 "$LAB"

    setpriv --pdeathsig KILL unshare --user sleep infinity &
    holder=$!
    retry test ! /proc/$holder/ns/user -ef /proc/self/ns/user
    for name in uid gid; do echo "0 $outer_root 65536" >/proc/$holder/${name}_map; done
    (
        join_cgroups "${groups[@]}"
        cd "$LAB"
        # The mounts let the unprivileged user read the tools and images. sh stays as PID 1, because a change of user would cancel --kill-child.
        # shellcheck disable=SC2016
        exec setpriv --pdeathsig KILL unshare --mount --pid --kill-child sh -ec \
            'mount --bind "$1" tools; mount --bind "$2" images; umount -R /sys/fs/cgroup; shift 2; "$@"; exit' - "$tools" "$cache/images" \
            nsenter --user=/proc/$holder/ns/user unshare --net --mount --ipc --uts --cgroup --pid --kill-child --mount-proc \
            env -i NODES_STAGE=control LAB="$LAB" HOME="$LAB" KUBECONFIG="$KUBECONFIG" PATH="$LAB/tools:/usr/local/bin:/usr/sbin:/usr/bin" ./cluster.sh
    ) &
    cluster=$!
    until [[ -e $LAB/ready ]]; do
        kill -0 $cluster 2>/dev/null || { echo "error: the cluster did not start; see $cache/logs" >&2 && exit 1; }
        sleep 1
    done
    # The control stage is three generations down. In its PID namespace, whatever the command starts ends with the cluster.
    for _ in 1 2 3; do cluster=$(pgrep -P "$cluster"); done
    unset {http,https,grpc}_proxy {HTTP,HTTPS}_PROXY
    PATH=$LAB/bin:$LAB/tools:$PATH:/usr/sbin nsenter --target "$cluster" --net --mount --pid env --chdir="$PWD" "${@:2}"
}

control() {
    mount -t tmpfs tmpfs /run
    mount_cgroups
    printf '%s\n' 'nameserver 10.77.0.1' 'search default.svc.cluster.local svc.cluster.local cluster.local' 'options ndots:5' >resolv.conf
    mount --bind resolv.conf /etc/resolv.conf
    printf '%s\n' 'link set lo up' 'link add lan address 02:00:00:00:00:10 type bridge' 'addr add 10.77.0.1/24 dev lan' 'link set lan up' \
        'route add 10.96.0.0/16 dev lan' | ip -batch -
    control_plane
    for index in "${!nodes[@]}"; do add_node "${nodes[index]}" $((index + 1)); done
    for node in "${nodes[@]}"; do retry kubectl wait --for=condition=Ready --timeout=5s "node/$node"; done
    # kube-proxy needs a node's name, which matters only to node-local traffic policies.
    kube-proxy --kubeconfig=kubeconfig --hostname-override=one --conntrack-max-per-core=0 &>logs/proxy &
    touch ready
    wait
}

control_plane() {
    local new=(openssl req -x509 -newkey rsa:2048 -nodes -days 2) token
    "${new[@]}" -subj /CN=cluster -keyout ca.key -out ca.crt 2>/dev/null
    "${new[@]}" -subj /CN=api -keyout api.key -out api.crt -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE \
        -addext subjectAltName=IP:10.77.0.1 2>/dev/null
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens
    {
        kubectl config set-cluster test --server=https://10.77.0.1:6443 --certificate-authority=ca.crt --embed-certs
        kubectl config set-credentials admin --token="$token"
        kubectl config set-context test --cluster=test --user=admin
        kubectl config use-context test
    } >/dev/null

    etcd --data-dir=etcd --unsafe-no-fsync &>logs/etcd &
    kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=10.77.0.1 --service-cluster-ip-range=10.96.0.0/16 \
        --tls-cert-file=api.crt --tls-private-key-file=api.key --token-auth-file=tokens --authorization-mode=RBAC \
        --service-account-issuer=https://kubernetes.default.svc.cluster.local --service-account-key-file=ca.crt \
        --service-account-signing-key-file=ca.key --kubelet-preferred-address-types=InternalIP \
        --feature-gates=SizeBasedListCostEstimate=false &>logs/apiserver & # That feature needs a newer etcd.
    retry kubectl get --raw /readyz
    local common=(--kubeconfig=kubeconfig --leader-elect=false --secure-port=0)
    kube-controller-manager "${common[@]}" --root-ca-file=ca.crt --service-account-private-key-file=ca.key &>logs/controllers &
    kube-scheduler "${common[@]}" &>logs/scheduler &
    # A stock cluster caches answers for 30 s. The second block stands in for an upstream resolver.
    printf '%s\n' 'cluster.local {' 'bind 10.77.0.1' 'cache 30' 'kubernetes {' 'kubeconfig kubeconfig' 'ttl 30' '}' '}' \
        '. {' 'bind 10.77.0.1' 'template ANY ANY {' 'rcode NXDOMAIN' '}' '}' >Corefile
    coredns &>logs/dns &
    kubectl apply -f - >/dev/null <<YAML
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
YAML
}

add_node() { # name, number
    mkdir -p "$1"/{lib,log,cni}
    for group in /sys/fs/cgroup/*; do mkdir "$group/$1"; done
    # With a permanent neighbour entry, a failed node drops packets silently. A failed ARP request would give clients a prompt error.
    ip -batch - <<IP
netns add $1
link add $1 type veth peer name eth0 address 02:00:00:00:00:1$2 netns $1
link set $1 master lan up
neighbour add 10.77.0.1$2 lladdr 02:00:00:00:00:1$2 dev lan nud permanent
route add 10.244.$2.0/24 via 10.77.0.1$2
IP
    (
        join_cgroups /sys/fs/cgroup/*/"$1"
        NODES_STAGE=node exec nsenter --net="/run/netns/$1" unshare --mount --ipc --uts --cgroup --pid --kill-child --mount-proc ./cluster.sh "$@"
    ) &>"logs/$1" &
    echo $! >"$1/pid"

    # Unlike hostPath, a `local` volume belongs to root and the kubelet applies fsGroup, as on a cloud disk.
    for volume in "$1"-{a,b}; do
        install -d -m 700 "$1/lib/volumes/$volume/lost+found"
        kubectl apply -f - >/dev/null <<YAML
apiVersion: v1
kind: PersistentVolume
metadata: {name: $volume}
spec:
  storageClassName: local
  capacity: {storage: 8Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /var/lib/volumes/$volume}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [$1]}]}]}}
YAML
    done
}

node() { # name, number
    cd "$1"
    hostname "$1"
    umount -R /sys/fs/cgroup
    mount -t sysfs sysfs /sys
    mount_cgroups
    mount -t tmpfs tmpfs /run
    mount --bind lib /var/lib
    mount --bind log /var/log
    mount --make-rshared /
    printf '%s\n' 'link set lo up' "addr add 10.77.0.1$2/24 dev eth0" 'link set eth0 up' 'route add 10.96.0.0/16 dev eth0' \
        "route add 10.244.$((3 - $2)).0/24 via 10.77.0.1$((3 - $2))" | ip -batch -
    cat >cni/pods.conflist <<JSON
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "isDefaultGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "10.244.$2.0/24"}}]}
JSON
    cat >containerd.toml <<TOML
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example.com/shell:1"
disable_apparmor = true
restrict_oom_score_adj = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
TOML
    cat >kubelet.yaml <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: {KubeletInUserNamespace: true}
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.77.0.1]
clusterDomain: cluster.local
resolvConf: ""
failSwapOn: false
localStorageCapacityIsolation: false
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
YAML
    containerd --config=containerd.toml &>"$LAB/logs/$1-containerd" &
    retry ctr version
    for image in "$LAB"/images/*.tar; do ctr --namespace=k8s.io images import "$image"; done
    kube-proxy --kubeconfig="$KUBECONFIG" --cluster-cidr=10.244.0.0/16 --conntrack-max-per-core=0 &>"$LAB/logs/$1-proxy" &
    kubelet --kubeconfig="$KUBECONFIG" --config=kubelet.yaml --node-ip="10.77.0.1$2" &>"$LAB/logs/$1-kubelet" &
    wait
}

case ${NODES_STAGE:-} in
    control) control ;;
    node) node "$@" ;;
    *) outside "$@" ;;
esac
