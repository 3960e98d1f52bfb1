package robustness

import (
	"slices"
	"strings"
	"time"

	"github.com/claimlock/claimlock/tests/robustness/history"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

// faults disturb a busy shard or a server. Each waits for evidence of its effect, so an ineffective fault times out.
var faults = map[string]func(*workload, *lab.Shard){
	"lose replies": func(w *workload, s *lab.Shard) { w.loseReplies(s.Primary) },
	"partition servers": func(w *workload, s *lab.Shard) {
		s.Primary.CutServers()
		w.awaitFailures()
	},
	"pause primary": func(w *workload, s *lab.Shard) {
		s.Primary.Freeze()
		w.awaitFailures()
	},
	"cut replication": (*workload).lagReplica,
	"restart replica": func(w *workload, s *lab.Shard) { w.kill(pick(w, s.Replicas)) },
	"restart primary": func(w *workload, s *lab.Shard) { w.kill(s.Primary) },
	"restart server": func(w *workload, _ *lab.Shard) {
		server := pick(w, w.Servers)
		server.Kill()
		w.awaitFailures()
		server.Start()
	},
	"pause server": func(w *workload, _ *lab.Shard) {
		server := pick(w, w.Servers)
		server.Freeze()
		w.awaitFailures()
		server.Resume()
	},
	"drain server": func(w *workload, s *lab.Shard) {
		i := w.random.IntN(len(w.Servers))
		w.endStreams(s, i, w.Servers[i].Drain)
	},
	"rotate connections": func(w *workload, s *lab.Shard) {
		i := w.random.IntN(len(w.Servers))
		w.Servers[i].Drain()
		w.Servers[i].Start("--max-connection-age", "1s")
		for range 3 {
			w.endStreams(s, i, func() {})
		}
		w.Servers[i].Drain() // Heal restores the usual flags.
	},
	"migrate slots": func(w *workload, _ *lab.Shard) { w.migrate(4) },
	"step clock": func(w *workload, s *lab.Shard) {
		for _, offset := range []time.Duration{-3 * time.Second, 3 * time.Second, 0} {
			s.Primary.SetClock(offset)
			w.await(&w.successes, 100, "successful operations")
		}
	},

	"planned failover": func(w *workload, s *lab.Shard) { w.Failover(s, true) },
	"kill and fail over": func(w *workload, s *lab.Shard) {
		s.Primary.Kill()
		w.failOver(s)
	},
	"freeze and fail over": func(w *workload, s *lab.Shard) {
		s.Primary.Freeze()
		w.failOver(s)
	},
	"isolate and fail over": func(w *workload, s *lab.Shard) {
		w.Isolate(s.Primary)
		w.awaitLag(s)
		w.failOver(s)
	},
	"lag, kill and fail over": func(w *workload, s *lab.Shard) {
		w.lagReplica(s)
		s.Primary.Kill()
		w.failOver(s)
	},

	// These only begin a fault, for another to overlap with.
	"kill server":     func(w *workload, _ *lab.Shard) { pick(w, w.Servers).Kill() },
	"freeze server":   func(w *workload, _ *lab.Shard) { pick(w, w.Servers).Freeze() },
	"restart servers": func(w *workload, _ *lab.Shard) { w.RestartServers(func() {}) },
	"kill sentinel":   func(w *workload, _ *lab.Shard) { pick(w, w.sentinels().Running()).Kill() },
	"freeze sentinel": func(w *workload, _ *lab.Shard) { pick(w, w.sentinels().Running()).Freeze() },
	"partition next shard": func(w *workload, s *lab.Shard) {
		w.Shards[(slices.Index(w.Shards, s)+1)%len(w.Shards)].Primary.CutServers()
	},

	"probe": func(w *workload, _ *lab.Shard) { w.probe(2 * time.Second) },
	"move replicas": func(w *workload, s *lab.Shard) {
		for _, n := range s.Replicas {
			w.Move(n)
		}
	},
	"replace sentinels": func(w *workload, _ *lab.Shard) {
		for _, i := range w.random.Perm(3) {
			w.sentinels().Replace(i)
			w.probe(time.Second)
		}
	},
	// The replicas catch up first, so no configuration may lose a write.
	"lossless failover": func(w *workload, s *lab.Shard) {
		s.Primary.CutServers()
		s.AwaitReplicas()
		s.Primary.Kill()
		w.Failover(s, false)
	},
	// Follows a failover. One server lists the stale Sentinel first, and the other last.
	"stale sentinel": func(w *workload, s *lab.Shard) {
		stale := w.sentinels().Running()[2]
		old := s.Replicas[slices.IndexFunc(s.Replicas, func(n *lab.Node) bool { return !n.Running() })]
		w.sentinels().AwaitSwitch()
		w.RestartServers(func() {
			w.Isolate(old)
			old.RejoinServers()
			old.Start()
			w.sentinels().Point(stale, old)
		})
		if w.prolong(); w.Acks < w.Replicas {
			w.probe(time.Second)
		}
		w.sentinels().Point(stale, s.Primary)
	},
	"reuse sentinel address": func(w *workload, _ *lab.Shard) {
		defer w.ReuseAlias(w.random.IntN(3))()
		w.probe(discoveryTime)
		w.RestartServers(func() {})
		w.probe(time.Second)
	},
	"reuse seed address": func(w *workload, _ *lab.Shard) {
		reused := w.random.IntN(2)
		w.CutAlias(1 - reused)
		defer w.ReuseAlias(reused)()
		w.probe(discoveryTime)
	},
	"reuse primary address": func(w *workload, s *lab.Shard) {
		defer w.ReusePrimary(s)()
		time.Sleep(discoveryTime / 2)
	},
	"report old IP": func(w *workload, s *lab.Shard) {
		before := w.failures.Load()
		defer w.ReportOldIP(s.Primary)()
		w.probe(discoveryTime)
		// A stall of the test machine fails one attempt per client.
		if failed := w.failures.Load() - before; failed > int64(clients+2*w.holders+1) {
			w.t.Errorf("%d attempts failed although every node was reachable", failed)
		}
	},

	"kill ledger": func(w *workload, _ *lab.Shard) {
		w.Postgres.Kill()
		w.awaitFailures()
	},
	"stop ledger":     func(w *workload, _ *lab.Shard) { w.Postgres.Stop() },
	"promote standby": func(w *workload, _ *lab.Shard) { w.Postgres.Promote() },
	"lag standby": func(w *workload, _ *lab.Shard) {
		w.Postgres.CutReplication()
		if w.Standby == lab.Synchronous {
			w.awaitFailures()
		} else {
			w.await(&w.successes, 1000, "operations that the standby misses")
		}
	},
	"erase cache": func(w *workload, s *lab.Shard) { s.Primary.Do("DEL", s.Primary.Do("KEYS", "cl:c:*").([]any)...) },

	"fail zone, stop redis":   func(w *workload, _ *lab.Shard) { w.failZone(stopRedis) },
	"fail zone, freeze redis": func(w *workload, _ *lab.Shard) { w.failZone(freezeRedis) },

	"shut down primary": func(w *workload, s *lab.Shard) {
		s.Primary.Shutdown()
		w.prolong()
		s.Primary.Restore()
	},
	// The servers must continue without the replica, whether its connection closes or not.
	"stop replica": func(w *workload, s *lab.Shard) {
		pick(w, outages).begin(s.Replicas[0])
		w.newGrant(s)
		w.probe(0)
	},
	"roll back and upgrade": func(w *workload, _ *lab.Shard) {
		for _, binary := range []string{released(w.t, "CLAIMLOCK_0_7_0_BIN"), lab.Binary(w.t)} {
			for _, server := range w.Servers {
				server.Replace(binary)
				w.await(&w.successes, 100, "successful operations")
			}
		}
	},
	// A server awaits a replica that has returned only from its next health check, which runs every 500 ms.
	"settle": func(*workload, *lab.Shard) { time.Sleep(time.Second) },

	"erase everything": func(w *workload, _ *lab.Shard) {
		w.RestartServers(func() {
			for _, s := range w.Shards {
				s.Primary.Do("FLUSHALL")
			}
			if w.Ledger {
				w.Postgres.Erase()
			}
		})
	},
}

// discoveryTime exceeds the 5 s after which a server has checked every seed, or accepts a lower epoch.
const discoveryTime = 7 * time.Second

func (w *workload) sentinels() *lab.Sentinel { return w.Topology.(*lab.Sentinel) }

// inject applies the faults in seeded order, heals after each, and finishes the workload. In "a + b", b begins before
// a is healed. It requires an average number of successful operations per fault, and returns the number of failovers.
func (w *workload) inject(names []string, successes int64) (failovers int) {
	names = slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !strings.Contains(name, *onlyFault) })
	margin := min(successes, 400) // before and after each fault
	w.await(&w.successes, margin, "successful operations")
	for done, i := range w.random.Perm(len(names)) {
		s, members := w.Owner(hashTag(w.busyLock())), w.shuffledMembers()
		primary, target := s.Primary, int64(done+1)*successes
		w.hold(w.newGrant(s))
		w.t.Logf("%.3f: %s", w.now().Seconds(), names[i])
		for name := range strings.SplitSeq(names[i], " + ") {
			if fault, ok := quorumFaults[name]; ok {
				fault(w, members)
			} else {
				faults[name](w, s)
			}
		}
		if w.QuorumSize > 0 {
			// A majority remains, so locks must be granted during the fault.
			w.await(&w.grants, 20, "grants during the fault")
			w.await(&w.successes, max(margin, successes/3), "successful operations during the fault")
		}
		if w.QuorumSize > 0 || (s.Primary != primary && w.Acks == 0) {
			w.probe(0)
		}
		w.t.Logf("%.3f: heal", w.now().Seconds())
		w.Heal()
		w.probe(0)
		w.RestoreAliases()
		w.await(&w.successes, max(margin, target-w.successes.Load()), "successful operations")
		if s.Primary != primary || strings.Contains(names[i], "promote standby") || strings.Contains(names[i], "fail zone") {
			failovers++
		}
	}
	w.finish()
	return failovers
}

func pick[T any](w *workload, items []T) T { return items[w.random.IntN(len(items))] }

// prolong keeps a fault active for a seeded time.
func (w *workload) prolong() { time.Sleep(time.Duration(200+w.random.IntN(600)) * time.Millisecond) }

func (w *workload) awaitFailures() { w.await(&w.failures, clients/2, "failed attempts") }

// loseReplies drops replies from the nodes to the servers, and then from the servers to the clients.
func (w *workload) loseReplies(nodes ...*lab.Node) {
	for _, n := range nodes {
		n.Proxy.DropReplies.Store(10)
	}
	for _, n := range nodes {
		lab.Await(w.t, "dropped replies", func() bool { return n.Proxy.DropReplies.Load() <= 0 })
	}
	w.cancelEarly.Store(true)
	w.await(&w.failures, 50, "cancelled attempts")
	w.cancelEarly.Store(false)
}

func (w *workload) kill(n *lab.Node) {
	w.awaitData(n)
	n.Kill()
	w.prolong()
}

func (w *workload) awaitData(n *lab.Node) {
	lab.Await(w.t, "the node to have data", func() bool { return len(n.Info("keyspace")) > 0 })
}

func (w *workload) failOver(s *lab.Shard) {
	w.Failover(s, false)
	w.prolong()
}

func (w *workload) lagReplica(s *lab.Shard) {
	s.Primary.CutReplication(s.Replicas[0])
	w.awaitLag(s)
}

// awaitLag waits until the first replica stays behind the primary, and requests a lock that it will miss.
func (w *workload) awaitLag(s *lab.Shard) {
	lab.Await(w.t, "replication lag", func() bool {
		written := s.Primary.Number("replication", "master_repl_offset")
		time.Sleep(100 * time.Millisecond)
		return s.Replicas[0].Number("replication", "master_repl_offset") < written
	})
	request := w.holderRequest(s)
	w.background.Go(func() {
		if grant := w.do(request); grant.Granted() {
			w.hold(grant)
		}
	})
	w.prolong()
}

// migrate moves the slots of busy locks and claims in turn. Empty slots do not count.
func (w *workload) migrate(slots int) {
	for i := range slots {
		key := []func() history.Key{w.busyLock, w.busyClaim}[i%2]
		pause := time.Duration(w.random.IntN(100)) * time.Millisecond
		lab.Await(w.t, "a migration that moves keys", func() bool {
			return w.Topology.(*lab.Cluster).Migrate(hashTag(key()), pause) > 0
		})
		w.await(&w.successes, 50, "successful operations")
	}
}
