package robustness

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/claimlock/claimlock/tests/robustness/history"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

// These tests measure time, so they do not run in parallel.

const (
	recoveryTarget = 2 * time.Second
	// clientTimeout is how long the CLI retries a call by default.
	clientTimeout = 10 * time.Second
)

var outages = []struct {
	name  string
	begin func(*lab.Node)
}{{"killed", (*lab.Node).Kill}, {"frozen", (*lab.Node).Freeze}}

// keyOn returns a claim or lock that the shard stores.
func (r *recorder) keyOn(s *lab.Shard, key func(int64) history.Key) history.Key {
	for {
		if k := key(r.tokens.Add(1)); r.Owner(hashTag(k)) == s {
			return k
		}
	}
}

// TestRecovery measures the time from a promotion until a retrying client of each server has succeeded.
func TestRecovery(t *testing.T) {
	skipIfShort(t)
	for _, kind := range []string{"managed", "sentinel", "cluster"} {
		for _, outage := range outages {
			t.Run(kind+","+outage.name, func(t *testing.T) {
				r := newRecorder(t, lab.Config{Kind: kind, Replicas: 1})
				var times []time.Duration
				// The delays vary the promotion relative to the servers' timeouts and reconnection attempts.
				for _, delay := range []time.Duration{0, 1200 * time.Millisecond, 2600 * time.Millisecond} {
					times = append(times, r.recoveryTime(outage.begin, delay).Round(time.Millisecond))
					r.Heal()
				}
				slices.Sort(times)
				measuresTable.add("Promotion to first success: %s, old primary %s | %s, %s, %s", kind, outage.name, times[0], times[1], times[2])
				if times[2] > recoveryTarget {
					t.Errorf("recovery took %v, want at most %s", times, recoveryTarget)
				}
			})
		}
	}
}

func (r *recorder) recoveryTime(outage func(*lab.Node), delay time.Duration) time.Duration {
	s := r.Shards[0]
	key := r.keyOn(s, lockKey)
	for server := range r.Servers {
		r.do(r.request(server, key, time.Millisecond))
	}
	outage(s.Primary)
	recovered := make(chan time.Time, len(r.Servers))
	for server := range r.Servers {
		r.background.Go(func() {
			for op := r.request(server, key, longLease); r.attempt(&op) != nil && r.t.Context().Err() == nil; {
				time.Sleep(retryDelay)
			}
			recovered <- time.Now()
		})
	}
	time.Sleep(delay)
	promoted := r.Failover(s, false)
	lab.Await(r.t, "every server to recover", func() bool { return len(recovered) == len(r.Servers) })
	var slowest time.Duration
	for range r.Servers {
		slowest = max(slowest, (<-recovered).Sub(promoted))
	}
	return slowest
}

func clusterWithAcks(acks int) lab.Config {
	return lab.Config{Kind: "cluster", Replicas: 1, Flags: []string{fmt.Sprint("--redis-replica-acks=", acks)}}
}

// TestShardOutage calls all shards without retries while every node of one is down.
func TestShardOutage(t *testing.T) {
	skipIfShort(t)
	for acks := range 2 {
		for _, outage := range outages {
			t.Run(fmt.Sprintf("acks=%d,%s", acks, outage.name), func(t *testing.T) {
				r := newRecorder(t, clusterWithAcks(acks))
				down := r.Shards[0] // contains the first seed nodes
				var mu sync.Mutex
				var latencies []time.Duration
				var failures []error
				var stopping atomic.Bool
				for _, s := range r.Shards {
					for client, key := range []func(int64) history.Key{claimKey, claimKey, lockKey, lockKey} {
						first := r.do(r.request(client, r.keyOn(s, key), time.Millisecond))
						r.background.Go(func() {
							for ; !stopping.Load() && t.Context().Err() == nil; time.Sleep(20 * time.Millisecond) {
								op, start := r.request(client, first.Key, time.Millisecond), time.Now()
								err := r.attempt(&op)
								mu.Lock()
								switch {
								case s != down && err == nil:
									latencies = append(latencies, time.Since(start))
								case s != down:
									failures = append(failures, err)
								case err != nil:
									r.failures.Add(1)
								}
								mu.Unlock()
							}
						})
					}
				}
				for _, n := range down.Nodes() {
					outage.begin(n)
				}
				time.Sleep(4 * time.Second) // spans the cluster's failure detection
				r.await(&r.failures, 1, "failure on the unavailable shard")
				stopping.Store(true)
				r.background.Wait()
				if len(latencies) < 100 {
					t.Fatalf("only %d calls to healthy shards succeeded", len(latencies))
				}
				measuresTable.add("Healthy shards while one is %s, acks %d | %d failures in %d calls; slowest %s",
					outage.name, acks, len(failures), len(failures)+len(latencies), slices.Max(latencies).Round(time.Millisecond))
				if len(failures) > 0 {
					t.Errorf("%d calls to healthy shards failed, starting with: %v", len(failures), failures[0])
				}
			})
		}
	}
}

// TestResharding migrates the slots in use, including those of locks with waiters.
func TestResharding(t *testing.T) {
	skipIfShort(t)
	const slots = 40
	for acks := range 2 {
		t.Run(fmt.Sprint("acks=", acks), func(t *testing.T) {
			w := startWorkload(t, clusterWithAcks(acks), habits{wait: clientTimeout, idle: paced.idle, orderly: true})
			w.migrate(slots)
			w.finish()
			violations := w.verify(false, true).violations + w.verify(true, true).violations
			var queued, failed int
			var slowest time.Duration
			for _, op := range w.operations {
				slowest = max(slowest, op.Return-op.Call)
				if op.Waited > 0 {
					queued++
				}
				if op.Return-op.Call > clientTimeout || (op.Key.Lock && op.Wait > 0 && op.Outcome == history.Held) {
					failed++
					t.Errorf("a retrying client would have failed on %s: %v", op.Key.Name, op)
				}
			}
			if queued == 0 {
				t.Error("no client waited for a lock")
			}
			measuresTable.add("Resharding %d busy slots, acks %d | %d violations and %d failures in %d operations (%d queued); %d retries; slowest %s",
				slots, acks, violations, failed, len(w.operations), queued, w.failures.Load(), slowest.Round(time.Millisecond))
		})
	}
}
