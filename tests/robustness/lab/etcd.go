package lab

import (
	"fmt"
	"slices"
	"strings"
)

// StartEtcd starts a three-node etcd cluster and returns its leader's client URL.
func (d *Deployment) StartEtcd(flags ...string) string {
	var clients, peers, members []string
	for i := range 3 {
		clients, peers = append(clients, "http://"+address(freePort(d.t))), append(peers, "http://"+address(freePort(d.t)))
		members = append(members, fmt.Sprintf("etcd-%d=%s", i, peers[i]))
	}
	for i := range clients {
		name := fmt.Sprint("etcd-", i)
		d.newProcess(name, "etcd", "--name", name, "--logger", "zap", "--log-level", "error",
			"--listen-client-urls", clients[i], "--advertise-client-urls", clients[i],
			"--listen-peer-urls", peers[i], "--initial-advertise-peer-urls", peers[i],
			"--initial-cluster", strings.Join(members, ",")).start(flags...)
	}
	var leader int
	Await(d.t, "etcd to elect a leader", func() bool {
		leader = slices.IndexFunc(clients, func(url string) bool {
			metrics, _ := get(url + "/metrics")
			return strings.Contains(metrics, "\netcd_server_is_leader 1")
		})
		return leader >= 0
	})
	return clients[leader]
}
