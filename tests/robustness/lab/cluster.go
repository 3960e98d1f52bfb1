package lab

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gomodule/redigo/redis"
)

const slots, shards = 16384, 3

// Cluster is a three-shard Redis Cluster.
type Cluster struct {
	d      *Deployment
	owners [slots]*Shard
}

func startCluster(d *Deployment) Topology {
	c := &Cluster{d: d}
	var started []*Node
	for i := range shards {
		s := d.addShard()
		for _, n := range s.Nodes() {
			directBus := freePort(d.t)
			bus := d.expose(n, directBus)
			n.flags("--cluster-enabled yes --cluster-port %d --cluster-node-timeout 1500", directBus)
			n.flags("--cluster-announce-ip %s --cluster-announce-port %d --cluster-announce-bus-port %d", host, n.Port, bus)
			n.flags("--cluster-require-full-coverage no --cluster-allow-replica-migration no")
			n.flags("--cluster-replica-no-failover yes --cluster-replica-validity-factor 0")
			n.Start()
			n.Do("CLUSTER", "SET-CONFIG-EPOCH", d.firstEpoch+len(started)+1)
			for _, other := range started {
				other.Do("CLUSTER", "MEET", host, n.Port, bus)
			}
			started = append(started, n)
		}
		first, end := i*slots/shards, (i+1)*slots/shards
		s.Primary.Do("CLUSTER", "ADDSLOTSRANGE", first, end-1)
		for slot := first; slot < end; slot++ {
			c.owners[slot] = s
		}
	}
	if d.seeds = started; d.Aliases {
		d.seeds = []*Node{d.Shards[0].Primary, d.Shards[1].Primary}
	}
	return c
}

func (c *Cluster) serverFlags() []string {
	return c.d.redisURL("redis+cluster", c.d.seedList())
}

func (c *Cluster) Failover(s *Shard, planned bool) time.Time {
	if planned {
		s.Replicas[0].Do("CLUSTER", "FAILOVER")
		return s.awaitPromotion()
	}
	for _, n := range s.Replicas {
		n.Do("CONFIG", "SET", "cluster-replica-no-failover", "no")
		defer n.Do("CONFIG", "SET", "cluster-replica-no-failover", "yes")
	}
	return s.awaitPromotion()
}

func (c *Cluster) repair() {
	for _, n := range c.d.nodes {
		if n.cmd == nil {
			n.Start()
		}
	}
	// This also runs after failovers, because a gossip race in Redis 8 can leave a replica following the old primary.
	for _, s := range c.d.Shards {
		for _, n := range s.Replicas {
			Await(c.d.t, "a replica to follow its primary", func() bool {
				if n.Info("replication")["master_port"] == fmt.Sprint(s.Primary.Port) {
					return true
				}
				_, err := n.try("CLUSTER", "REPLICATE", s.Primary.Do("CLUSTER", "MYID"))
				return err == nil
			})
		}
	}
}

// converged reports whether all nodes are healthy and agree on roles and slots.
func (c *Cluster) converged() bool {
	views := map[string]bool{}
	for _, n := range c.d.nodes {
		info, _ := redis.String(n.try("CLUSTER", "INFO"))
		nodes, _ := redis.String(n.try("CLUSTER", "NODES"))
		var view []string
		for line := range strings.Lines(nodes) {
			// id, address, flags, primary, ping, pong, epoch, link, slots...
			f := strings.Fields(line)
			if !strings.Contains(f[2], ",fail") && f[7] == "connected" {
				view = append(view, fmt.Sprint(f[0], f[3], f[8:]))
			}
		}
		if len(view) != len(c.d.nodes) || !strings.Contains(info, "cluster_state:ok") {
			return false
		}
		slices.Sort(view)
		views[fmt.Sprint(view)] = true
	}
	return len(views) == 1
}

func (c *Cluster) slot(tag string) int64 {
	return c.d.nodes[slices.IndexFunc(c.d.nodes, (*Node).Running)].Do("CLUSTER", "KEYSLOT", tag).(int64)
}

// Owner returns the shard that stores a hash tag.
func (d *Deployment) Owner(tag string) *Shard {
	if c, ok := d.Topology.(*Cluster); ok {
		return c.owners[c.slot(tag)]
	}
	return d.Shards[0]
}

// Migrate moves the slot of a hash tag to the next shard, one key at a time, and returns the number of keys moved.
func (c *Cluster) Migrate(tag string, pausePerKey time.Duration) (moved int) {
	slot := c.slot(tag)
	i := slices.Index(c.d.Shards, c.owners[slot])
	c.owners[slot] = c.d.Shards[(i+1)%shards]
	source, target := c.d.Shards[i].Primary, c.owners[slot].Primary
	targetID := target.Do("CLUSTER", "MYID")
	target.Do("CLUSTER", "SETSLOT", slot, "IMPORTING", source.Do("CLUSTER", "MYID"))
	source.Do("CLUSTER", "SETSLOT", slot, "MIGRATING", targetID)
	for ; ; moved++ {
		time.Sleep(pausePerKey)
		keys := source.Do("CLUSTER", "GETKEYSINSLOT", slot, 1).([]any)
		if len(keys) == 0 {
			break
		}
		source.Do("MIGRATE", host, target.directPort, keys[0], 0, Timeout.Milliseconds())
	}
	for _, n := range []*Node{target, source} {
		n.Do("CLUSTER", "SETSLOT", slot, "NODE", targetID)
	}
	Await(c.d.t, "the cluster to agree on the slot's owner", c.converged)
	return moved
}
