package lab

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// Shard is a primary and its replicas.
type Shard struct {
	Primary  *Node
	Replicas []*Node
}

func (s *Shard) Nodes() []*Node { return append([]*Node{s.Primary}, s.Replicas...) }

// synchronized reports whether every replica is streaming from the primary.
func (s *Shard) synchronized() bool {
	primary := s.Primary.Info("replication")
	for i, n := range s.Replicas {
		replica := n.Info("replication")
		if replica["master_link_status"] != "up" || replica["master_port"] != fmt.Sprint(s.Primary.Port) ||
			replica["master_replid"] != primary["master_replid"] ||
			!strings.Contains(primary[fmt.Sprint("slave", i)], "state=online") {
			return false
		}
	}
	return primary["role"] == "master"
}

// AwaitReplicas waits until the replicas have everything that the primary has written so far.
func (s *Shard) AwaitReplicas() {
	written := s.Primary.Number("replication", "master_repl_offset")
	for _, n := range s.Replicas {
		Await(n.t, "a replica to catch up", func() bool { return n.Number("replication", "master_repl_offset") >= written })
	}
}

// awaitPromotion records the new roles once a replica has become primary, and returns when that was seen.
func (s *Shard) awaitPromotion() time.Time {
	var i int
	Await(s.Primary.t, "a promotion", func() bool {
		i = slices.IndexFunc(s.Replicas, func(n *Node) bool { return n.Info("replication")["role"] == "master" })
		return i >= 0
	})
	s.Primary, s.Replicas[i] = s.Replicas[i], s.Primary
	return time.Now()
}

// startStopped starts the nodes that are not running, in their current roles. Cluster assigns roles itself.
func (s *Shard) startStopped() {
	for _, n := range s.Nodes() {
		switch {
		case n.cmd != nil:
		case n == s.Primary:
			n.Start()
		default:
			n.Start("--replicaof", host, fmt.Sprint(s.Primary.Port))
		}
	}
}
