package lab

import (
	"bytes"
	"fmt"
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

// ReuseAlias gives a listed address to another deployment until undo is called.
func (d *Deployment) ReuseAlias(index int) (undo func()) {
	return d.reuse(d.aliases[index], func(other *Deployment) *Node { return other.seeds[0] })
}

// ReusePrimary does the same with a primary's address, but only for the servers. The other node has the same slots.
func (d *Deployment) ReusePrimary(s *Shard) (undo func()) {
	return d.reuse(s.Primary.Proxy, func(other *Deployment) *Node { return other.Shards[slices.Index(d.Shards, s)].Primary })
}

// reuse routes the servers to a node of a new deployment, which has the same name and higher epochs.
func (d *Deployment) reuse(p *Proxy, node func(*Deployment) *Node) (undo func()) {
	other := StartStores(d.t, Config{Kind: d.Kind, Replicas: d.Acks, Direct: true, firstEpoch: 1000})
	p.misrouted.Store(0)
	p.foreignTarget.Store(int32(node(other).Port))
	p.redirect(d.t, int(p.target.Load()))
	Await(d.t, "a connection to the other deployment", func() bool { return p.misrouted.Load() > 0 })
	return func() {
		p.foreignTarget.Store(0)
		for _, n := range other.nodes {
			n.Kill()
		}
	}
}

// Move restarts a replica at a new address, and heals the deployment.
func (d *Deployment) Move(n *Node) {
	n.Kill()
	for _, p := range n.proxies {
		p.port = freePort(d.t)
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

// ReportOldIP lists a Cluster node in the URL and rewrites its own IP in its replies, until undo is called. This
// imitates a node without cluster-announce-ip, which keeps the IP in its nodes.conf after a move.
func (d *Deployment) ReportOldIP(n *Node) (undo func()) {
	rewritten := n.Proxy.oldIPReports.Load()
	n.Proxy.reportsOldIP.Store(true)
	d.aliases[max(0, slices.Index(d.seeds, n))].redirect(d.t, n.Port)
	Await(d.t, "a reply with the old IP", func() bool { return n.Proxy.oldIPReports.Load() > rewritten })
	return func() { n.Proxy.reportsOldIP.Store(false) }
}

// withOldIP rewrites the replies to CLUSTER SLOTS and CLUSTER NODES.
func (p *Proxy) withOldIP(reply []byte) []byte {
	for _, format := range []string{"%s\r\n:%d\r\n", "%s:%d@"} {
		if own := fmt.Appendf(nil, format, host, p.port); bytes.Contains(reply, own) {
			reply = bytes.ReplaceAll(reply, own, fmt.Appendf(nil, format, "127.0.9.1", p.port))
			p.oldIPReports.Add(1)
		}
	}
	return reply
}
