package lab

import (
	"slices"
	"strings"
)

// seedList returns the hosts of the next server's URL. Every second server lists them in reverse order.
func (d *Deployment) seedList() string {
	var list []string
	for i, n := range d.seeds {
		port := n.Port
		if d.Aliases {
			port = d.aliases[i].port
		}
		list = append(list, address(port))
	}
	if len(d.Servers)%2 == 1 {
		slices.Reverse(list)
	}
	return strings.Join(list, ",")
}

// RestoreAliases points each listed address to the current Sentinel or seed node.
func (d *Deployment) RestoreAliases() {
	for i, p := range d.aliases {
		p.blocked.Clear()
		p.redirect(d.t, d.seeds[i].Port)
	}
}

// CutAlias makes a listed address unreachable. Its node stays reachable at the address that it announces.
func (d *Deployment) CutAlias(index int) { d.aliases[index].blocked.Store(host, true) }

// ReuseAlias gives a listed address to another deployment, with the same name and higher epochs, until undo is called.
func (d *Deployment) ReuseAlias(index int) (undo func()) {
	other := StartStores(d.t, Config{Kind: d.Kind, Replicas: d.Acks, Direct: true, firstEpoch: 1000})
	alias := d.aliases[index]
	alias.redirect(d.t, other.seeds[0].Port)
	accepted := alias.accepted.Load()
	Await(d.t, "a connection to the other deployment", func() bool { return alias.accepted.Load() > accepted })
	return func() {
		d.RestoreAliases()
		for _, n := range other.nodes {
			n.Kill()
		}
	}
}

// Move restarts a replica at a new address, and heals the deployment.
func (d *Deployment) Move(n *Node) {
	n.Kill()
	for _, p := range n.proxies {
		p.port = freePort()
	}
	n.Port = n.Proxy.port
	n.flags("--replica-announce-port %d", n.Port)
	if d.Kind == "cluster" {
		n.flags("--cluster-announce-port %d --cluster-announce-bus-port %d", n.Port, n.proxies[1].port)
	}
	d.repair()
	if s, ok := d.Topology.(*Sentinel); ok {
		s.forgetDeadNodes()
	}
	d.Heal()
}
