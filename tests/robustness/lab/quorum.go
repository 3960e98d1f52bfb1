package lab

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/gomodule/redigo/redis"
)

// MarkerKey is the hash in which a quorum member records whether it votes, and its high-water mark.
const MarkerKey = "cl:q"

// quorum keeps locks on independent members, and claims on a standalone Redis.
type quorum struct {
	Topology // for claims
	d        *Deployment
}

func startQuorum(d *Deployment) Topology {
	q := &quorum{startManaged(d), d}
	for range d.QuorumSize {
		n := d.newDataNode()
		for server := range servers {
			n.flags("--user %s on nopass ~* &* +@all", serverName(server))
		}
		d.Members = append(d.Members, n)
	}
	return q
}

// serverFlags gives each server its own Redis user, by which the proxies identify its connections.
func (q *quorum) serverFlags() []string {
	flags := append(q.Topology.serverFlags(), "--lock-quorum-max-lease", fmt.Sprint(q.d.MaxLease.Milliseconds(), "ms"))
	for _, n := range q.d.Members {
		flags = append(flags, "--lock-quorum-url", fmt.Sprintf("redis://%s:unused@%s", serverName(len(q.d.Servers)), address(n.Port)))
	}
	return flags
}

func (q *quorum) repair() {
	q.Topology.repair()
	for _, n := range q.d.Members {
		if n.cmd == nil {
			n.Start()
		}
		n.Reconnect()
	}
}

// converged reads the markers as well as the metrics, which may predate a restart.
func (q *quorum) converged() bool {
	for _, s := range q.d.Servers {
		if slices.ContainsFunc(q.d.Members, func(n *Node) bool {
			return !s.Reports(n, true) || (q.d.Redlock == "" && n.Marker("voting") != "1")
		}) {
			return false
		}
	}
	return true
}

var votingSeries = regexp.MustCompile(`member_voting\{.*`)

// Reports returns whether the server's metrics show the member in that state.
func (s *Server) Reports(member *Node, voting bool) bool {
	value := map[bool]int{true: 1}[voting]
	metrics, _ := get("http://" + s.HTTP + "/metrics")
	s.saw("/metrics", votingSeries.FindAllString(metrics, -1), nil)
	return strings.Contains(metrics, fmt.Sprintf("member_voting{member=%q} %d", address(member.Port), value))
}

// Marker returns a field of the member's marker, or "" if there is none.
func (n *Node) Marker(field string) string {
	value, _ := redis.String(n.Do("HGET", MarkerKey, field), nil)
	return value
}

// EditMarker waits until a server has created the member's marker, and then overwrites a field.
func (n *Node) EditMarker(field string, value any) {
	Await(n.t, "a marker", func() bool { return n.Marker("run_id") != "" })
	n.Do("HSET", MarkerKey, field, value)
}

// StaleReplica returns a replica of the member that has stopped replicating and been promoted.
func (d *Deployment) StaleReplica(member *Node) *Node {
	n := d.newDataNode()
	n.Start()
	n.Resynchronize(member)
	return n
}

// Resynchronize replaces the node's data with the source's, and promotes it again. Its run_id does not change.
func (n *Node) Resynchronize(source *Node) {
	n.Do("REPLICAOF", host, source.directPort)
	Await(n.t, "a full synchronization", func() bool { return n.Info("replication")["master_link_status"] == "up" })
	n.Do("REPLICAOF", "NO", "ONE")
}
