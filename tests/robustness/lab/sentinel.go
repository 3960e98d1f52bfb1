package lab

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/gomodule/redigo/redis"
)

const (
	serviceName = "claimlock"
	neverDown   = time.Hour
)

// Sentinel is one shard monitored by three Sentinels, which are the deployment's seeds.
type Sentinel struct {
	d     *Deployment
	shard *Shard
}

func startSentinel(d *Deployment) Topology {
	s := &Sentinel{d, d.addShard()}
	s.shard.startStopped()
	for range 3 {
		d.seeds = append(d.seeds, s.add())
	}
	return s
}

func (s *Sentinel) add() *Node {
	n := s.d.newNode("sentinel", "./sentinel.conf", "--sentinel")
	s.configure(n, s.shard.Primary, fmt.Sprint(s.d.firstEpoch))
	return n
}

// configure restarts a Sentinel with a new configuration file and the same ID.
func (s *Sentinel) configure(n, primary *Node, epoch string) {
	n.Kill()
	config := fmt.Appendf(nil, `sentinel monitor %[1]s %[2]s %[3]d 2
sentinel announce-ip %[2]s
sentinel config-epoch %[1]s %[4]s
sentinel failover-timeout %[1]s 4000
sentinel down-after-milliseconds %[1]s %[5]d
sentinel myid %040[6]d
`, serviceName, host, primary.Port, epoch, neverDown.Milliseconds(), n.Port)
	Must(n.t, os.WriteFile(filepath.Join(n.dir, "sentinel.conf"), config, 0o600))
	s.start(n)
}

func (s *Sentinel) start(n *Node) {
	n.Start()
	// By default, discovering a replica and demoting a deposed primary take about ten seconds each.
	n.Do("SENTINEL", "DEBUG", "info-period", 300, "publish-period", 500, "tilt-period", 1000)
}

// Running returns the Sentinels that are neither killed nor frozen.
func (s *Sentinel) Running() []*Node {
	return slices.DeleteFunc(slices.Clone(s.d.seeds), func(n *Node) bool { return !n.Running() })
}

// AwaitSwitch waits until the leader of a failover has reconfigured the replicas.
func (s *Sentinel) AwaitSwitch() {
	for _, n := range s.Running() {
		Await(n.t, "the failover to end", func() bool { return s.view(n)["port"] == fmt.Sprint(s.shard.Primary.Port) })
	}
}

func (s *Sentinel) view(n *Node) map[string]string {
	primary, _ := redis.StringMap(n.Do("SENTINEL", "MASTER", serviceName), nil)
	return primary
}

// Point makes a Sentinel name a primary without changing its epoch, so that the others do not correct it.
func (s *Sentinel) Point(n, primary *Node) { s.configure(n, primary, s.view(n)["config-epoch"]) }

// Replace replaces a Sentinel with one at an address that no server lists.
func (s *Sentinel) Replace(index int) {
	s.d.seeds[index].Kill()
	s.d.seeds[index] = s.add()
	s.forgetDeadNodes()
	Await(s.d.t, "the Sentinels to find each other", s.converged)
}

// forgetDeadNodes resets one Sentinel at a time, as Redis prescribes.
func (s *Sentinel) forgetDeadNodes() {
	for _, n := range s.d.seeds {
		n.Do("SENTINEL", "RESET", serviceName)
		Await(n.t, "a Sentinel to rediscover the nodes", func() bool { return s.isCurrent(n) })
	}
}

func (s *Sentinel) set(option string, value time.Duration) {
	for _, n := range s.Running() {
		n.Do("SENTINEL", "SET", serviceName, option, value.Milliseconds())
	}
}

func (s *Sentinel) serverFlags() []string {
	return s.d.redisURL("redis+sentinel", s.d.seedList()+"/"+serviceName)
}

func (s *Sentinel) Failover(shard *Shard, planned bool) time.Time {
	if planned {
		s.Running()[0].Do("SENTINEL", "FAILOVER", serviceName)
	} else {
		s.set("down-after-milliseconds", time.Second)
	}
	promoted := shard.awaitPromotion()
	Await(shard.Primary.t, "the Sentinels to announce the new primary", func() bool {
		for _, n := range s.Running() {
			primary, _ := redis.Strings(n.Do("SENTINEL", "GET-MASTER-ADDR-BY-NAME", serviceName), nil)
			if primary[1] != fmt.Sprint(shard.Primary.Port) {
				return false
			}
		}
		return true
	})
	s.set("down-after-milliseconds", neverDown)
	return promoted
}

func (s *Sentinel) repair() {
	s.shard.startStopped()
	for _, n := range s.d.seeds {
		if n.cmd == nil {
			s.start(n)
		}
	}
}

func (s *Sentinel) converged() bool {
	return !slices.ContainsFunc(s.d.seeds, func(n *Node) bool { return !s.isCurrent(n) })
}

func (s *Sentinel) isCurrent(n *Node) bool {
	port, primary := fmt.Sprint(s.shard.Primary.Port), s.view(n)
	replicas, _ := redis.Values(n.Do("SENTINEL", "REPLICAS", serviceName), nil)
	if primary["port"] != port || primary["flags"] != "master" || primary["num-other-sentinels"] != "2" ||
		len(replicas) != len(s.shard.Replicas) {
		return false
	}
	for _, reply := range replicas {
		if r, _ := redis.StringMap(reply, nil); r["flags"] != "slave" || r["master-link-status"] != "ok" {
			return false
		}
	}
	return true
}
