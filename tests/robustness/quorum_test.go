package robustness

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/claimlock/claimlock/tests/robustness/history"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

var quorumSizes = []int{3, 5}

func quorumOf(size int) lab.Config {
	return lab.Config{Kind: "quorum", QuorumSize: size, MaxLease: 2 * time.Second}
}

var quorumSchedules = []struct {
	name   string
	live   bool // whether holders must keep their locks, because a majority always votes and no clock steps
	faults []string
}{
	{"transient", true, []string{
		"freeze minority", "partition minority", "partition links", "restart server", "pause server", "freeze minority + kill server",
		"miss grant, disconnect others",
	}},
	{"empty-restart", true, []string{"kill minority", "restart minority", "flush minority", "miss grant, kill others"}},
	{"overlapping", false, []string{
		"lose member replies", "miss grant, restart others", "miss grant, restore others", "miss grant, resynchronize others",
		"restart minority + restart servers",
	}},
	{"clock-steps", false, []string{"step clocks", "step clocks", "step clocks", "partition links", "restart minority"}},
}

// quorumFaults receive the members in seeded order. Like faults, each waits for evidence of its effect.
var quorumFaults = map[string]func(*workload, []*lab.Node){
	"kill minority":       func(w *workload, m []*lab.Node) { w.disable(minority(m, 0), (*lab.Node).Kill) },
	"freeze minority":     func(w *workload, m []*lab.Node) { w.disable(minority(m, 0), (*lab.Node).Freeze) },
	"partition minority":  func(w *workload, m []*lab.Node) { w.disable(minority(m, 0), (*lab.Node).CutServers) },
	"restart minority":    func(w *workload, m []*lab.Node) { w.erase(minority(m, 0), restart) },
	"lose member replies": func(w *workload, m []*lab.Node) { w.loseReplies(m...) },
	"flush minority": func(w *workload, m []*lab.Node) {
		w.erase(minority(m, 0), func(n *lab.Node) { n.Do("FLUSHALL") })
	},
	// The two servers' majorities have only one member in common.
	"partition links": func(w *workload, m []*lab.Node) {
		for i := range w.Servers {
			for _, n := range minority(m, i) {
				n.CutServer(i)
			}
		}
		for i, s := range w.Servers {
			w.awaitVoting(s, minority(m, i), false)
			w.awaitVoting(s, minority(m, 1-i), true)
		}
	},
	"miss grant, disconnect others": func(w *workload, m []*lab.Node) { w.alternate(m, (*lab.Node).Disconnect) },
	"miss grant, kill others":       func(w *workload, m []*lab.Node) { w.alternate(m, (*lab.Node).Kill) },
	"miss grant, restart others":    func(w *workload, m []*lab.Node) { w.forgetGrant(m, restart) },
	"miss grant, restore others": func(w *workload, m []*lab.Node) {
		for _, n := range minority(m, 1) {
			n.Do("SAVE")
		}
		w.forgetGrant(m, func(n *lab.Node) {
			n.Kill()
			n.Restore()
		})
	},
	"miss grant, resynchronize others": func(w *workload, m []*lab.Node) {
		replicas := map[*lab.Node]*lab.Node{}
		for _, n := range minority(m, 1) {
			replicas[n] = w.StaleReplica(n)
			defer replicas[n].Kill()
		}
		// A member's first replica changes its replication ID, which may start a quarantine.
		w.probe(time.Second)
		w.Heal()
		w.forgetGrant(m, func(n *lab.Node) { n.Resynchronize(replicas[n]) })
	},
	// The control. The markers stay valid, so no member is quarantined.
	"erase locks and marks": func(w *workload, m []*lab.Node) {
		for _, n := range m {
			if w.FakeClocks {
				n.SetClock(-lab.Timeout)
			}
		}
		w.RestartServers(func() {
			for _, n := range m {
				n.Do("DEL", n.Do("KEYS", "cl:l:*").([]any)...)
				n.EditMarker("mark", 0)
			}
		})
	},
	// The offsets remain during later faults. A member's new offset always differs from its previous one.
	"step clocks": func(w *workload, m []*lab.Node) {
		for _, n := range m {
			offsets := []time.Duration{-3 * time.Second, 0, 3 * time.Second}
			n.StartClockStep(pick(w, slices.DeleteFunc(offsets, func(o time.Duration) bool { return o == n.ClockOffset })))
		}
		for _, n := range m {
			n.AwaitClockStep()
		}
	},
}

// missGrant acquires a lock while the first minority is disconnected, and calls meanwhile before that returns.
func (w *workload) missGrant(members []*lab.Node, meanwhile func()) history.Operation {
	w.disable(minority(members, 0), (*lab.Node).Disconnect)
	grant := w.newGrant(w.Shards[0])
	meanwhile()
	for _, n := range minority(members, 0) {
		n.Reconnect()
	}
	for _, s := range w.Servers {
		w.awaitVoting(s, minority(members, 0), true)
	}
	return grant
}

// alternate fails the second minority between the return of the first and the first renewal of the grant that it missed.
func (w *workload) alternate(members []*lab.Node, outage func(*lab.Node)) {
	grant := w.missGrant(members, func() { time.Sleep(storeTimeout) }) // outlasts the requests to the first minority
	for _, n := range minority(members, 1) {
		outage(n)
	}
	w.hold(grant)
	w.probe(w.MaxLease)
}

// forgetGrant leaves a grant on only one member. Rivals come first, because a renewal could copy it to the others.
func (w *workload) forgetGrant(members []*lab.Node, fault func(*lab.Node)) {
	grant := w.missGrant(members, func() { w.erase(minority(members, 1), fault) })
	w.probe(w.MaxLease / 5)
	w.hold(grant)
}

// minority returns the first or second of two disjoint minorities of the largest size.
func minority(members []*lab.Node, index int) []*lab.Node {
	size := len(members) / 2
	return members[index*size:][:size]
}

func restart(n *lab.Node) {
	n.Kill()
	n.Start()
}

func (w *workload) shuffledMembers() []*lab.Node {
	members := slices.Clone(w.Members)
	w.random.Shuffle(len(members), func(i, j int) { members[i], members[j] = members[j], members[i] })
	return members
}

// erase applies a fault that loses the members' data.
func (w *workload) erase(members []*lab.Node, fault func(*lab.Node)) {
	for _, n := range members {
		w.awaitData(n)
		fault(n)
	}
}

// disable applies an outage and waits until every server has detected it.
func (r *recorder) disable(members []*lab.Node, outage func(*lab.Node)) {
	for _, n := range members {
		outage(n)
	}
	for _, s := range r.Servers {
		r.awaitVoting(s, members, false)
	}
}

func (r *recorder) awaitVoting(s *lab.Server, members []*lab.Node, voting bool) {
	for _, n := range members {
		lab.Await(r.t, fmt.Sprintf("member %d to have voting=%t", n.Port, voting), func() bool { return s.Reports(n, voting) })
	}
}

func TestShortQuorumHistory(t *testing.T) {
	t.Parallel()
	config := quorumOf(3)
	config.MaxLease = time.Second
	w := startWorkload(t, config, paced)
	w.mayLapse = true
	w.inject([]string{"lose member replies", "partition links", "miss grant, restart others"}, 50)
	w.verify(true, true)
}

// TestQuorumHistories runs each schedule on Claimlock and on node-redlock, whose violations are only reported.
func TestQuorumHistories(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	for _, size := range quorumSizes {
		for _, s := range quorumSchedules {
			config := quorumOf(size)
			config.FakeClocks = slices.Contains(s.faults, "step clocks")
			if !config.FakeClocks {
				config.MaxLease = 6 * time.Second // outlasts a renewal that times out on a frozen server
			}
			t.Run(fmt.Sprintf("members=%d,%s", size, s.name), func(t *testing.T) {
				t.Parallel()
				control := "not run"
				t.Run("control", func(t *testing.T) {
					w := startWorkload(t, config, paced)
					w.mayLapse = true // Only a safety violation counts.
					w.inject([]string{"erase locks and marks"}, 200)
					if control = w.verify(true, false).String(); control == "0" {
						t.Error("the checks missed the loss of all locks")
					}
				})
				t.Run("claimlock", func(t *testing.T) {
					successes := int64(300)
					if !config.FakeClocks {
						successes = quorumQuota
					}
					w := startWorkload(t, config, paced)
					w.mayLapse = !s.live
					w.inject(s.faults, successes)
					overlaps := verdict{!config.FakeClocks, history.Overlaps(w.operations)}
					if overlaps.promised && overlaps.violations > 0 {
						t.Errorf("%d pairs of holders overlapped", overlaps.violations)
					}
					w.report(s.name, "Claimlock", overlaps, verdict{true, w.lostIncrements()}, w.verify(true, true), control)
					if !config.FakeClocks {
						totals.operations.Add(w.successes.Load())
					}
				})
				t.Run("node-redlock", func(t *testing.T) {
					w := startWorkload(t, withRedlock(t, config), paced)
					w.inject(s.faults, 300)
					w.report(s.name, "node-redlock", history.Overlaps(w.operations), w.lostIncrements(), "no fences", "none")
				})
			})
		}
	}
}

func (w *workload) lostIncrements() (lost int) {
	for _, c := range w.counters.Range {
		lost += c.(*counter).lostIncrements()
	}
	return lost
}

func (w *workload) report(schedule, system string, overlaps, lostIncrements, rejected, control any) {
	quorumTable.add("%d | %s | %s | %d | %d | %v | %v | %v | %v",
		w.QuorumSize, schedule, system, w.successes.Load(), w.grants.Load(), overlaps, lostIncrements, rejected, control)
}
