package robustness

import (
	"crypto/sha1"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/claimlock/claimlock/tests/robustness/history"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

// TestControls shows that the checks can fail: each schedule must be rejected exactly if its safeguard is removed.
func TestControls(t *testing.T) {
	t.Parallel()
	runControls(t, []control{
		{"no acknowledgements", noAcknowledgements},
		{"no barrier", noBarrier},
		{"counter ignores fences", ignoredFences},
		{"planted duplicate grant", plantedGrant},
		{"asynchronous standby and no cache", asynchronousStandby},
	})
}

type control struct {
	name     string
	violates func(t *testing.T, unsafe bool) bool
}

func runControls(t *testing.T, controls []control) {
	for _, c := range controls {
		t.Run(c.name, func(t *testing.T) {
			unsafe, safe := c.violates(t, true), c.violates(t, false)
			controlsTable.add("%s | %s | %s", c.name, yesNo(unsafe), yesNo(safe))
			if !unsafe || safe {
				t.Errorf("violation in the control: %t, want true; in its safe counterpart: %t, want false", unsafe, safe)
			}
		})
	}
}

func noAcknowledgements(t *testing.T, unsafe bool) bool {
	config := lab.Config{Kind: "managed", Replicas: 1, Acks: 1}
	if unsafe {
		config.Acks, config.Flags = 0, []string{lab.NoAcks, keepGranting}
	}
	return losesCompletion(newRecorder(t, config))
}

func noBarrier(t *testing.T, unsafe bool) bool {
	skipIfShort(t)
	if strings.HasPrefix(lab.RedisVersion(), "Redis 7.0.") {
		t.Skip("WAIT on Redis 7.0 covers the writes of all connections, which hides a missing barrier")
	}
	r := newRecorder(t, lab.Config{Kind: "managed", Replicas: 1, Acks: 1, Flags: []string{keepGranting}})
	if unsafe {
		barrier, err := os.ReadFile("../../lua/replication/barrier.lua")
		lab.Must(t, err)
		primary := r.Shards[0].Primary
		noOp := primary.Do("SCRIPT", "LOAD", "return 1").([]byte)
		primary.Proxy.Replace(fmt.Sprintf("%x", sha1.Sum(barrier)), string(noOp))
		// The increment of the sequence is a write too, and so has the barrier's effect.
		unreplicated := primary.Do("SCRIPT", "LOAD", "redis.set_repl(redis.REPL_NONE) return redis.call('ZADD', KEYS[1], unpack(ARGV))")
		primary.Proxy.Replace("*6\r\n$4\r\nZADD\r\n", fmt.Sprintf("*8\r\n$7\r\nEVALSHA\r\n$40\r\n%s\r\n$1\r\n1\r\n", unreplicated))
	}
	violated := losesCompletion(r)
	if r.failures.Load() == 0 {
		t.Error("the first Complete succeeded although replication was cut")
	}
	return violated
}

// losesCompletion completes a claim while replication is cut, fails over, and claims the key again.
func losesCompletion(r *recorder) bool {
	s, key := r.Shards[0], claimKey(0)
	grant := r.do(r.request(0, key, shortLease))
	r.failures.Store(0)
	s.Primary.CutReplication(s.Replicas[0])
	r.background.Go(func() { r.use(grant, history.Complete) })
	lab.Await(r.t, "Complete to succeed or keep failing", func() bool { return r.successes.Load() == 2 || r.failures.Load() >= 6 })
	s.Primary.Kill()
	r.Failover(s, false)
	r.Heal()
	r.background.Wait()
	r.do(r.request(1, key, longLease))
	return len(r.check(false)) > 0
}

func asynchronousStandby(t *testing.T, unsafe bool) bool {
	skipIfShort(t)
	config := lab.Config{Kind: "managed", Ledger: true, Standby: lab.Synchronous}
	if unsafe {
		config.Standby, config.Flags = lab.Asynchronous, []string{keepGranting}
	}
	w := startWorkload(t, config, paced)
	w.inject([]string{lossWithoutCache}, 400)
	return len(w.check(false)) > 0
}

// ignoredFences pauses a holder between its read and its write, until the next holder has incremented the counter.
func ignoredFences(t *testing.T, unsafe bool) bool {
	r := newRecorder(t, lab.Config{Kind: "managed"})
	c := counter{ignoreFences: unsafe}
	c.increment(r.do(r.request(0, lockKey(0), shortLease)).Fence, func() {
		next := r.request(1, lockKey(0), longLease)
		next.Wait = lab.Timeout
		c.increment(r.do(next).Fence, func() {})
	})
	return c.lostIncrements() > 0
}

// plantedGrant removes a release from a recorded history, which makes the next grant a duplicate.
func plantedGrant(t *testing.T, unsafe bool) bool {
	w := startWorkload(t, lab.Config{Kind: "managed"}, habits{wait: lockWait, orderly: true})
	w.inject(nil, 400)
	if unsafe {
		grant := w.operations[slices.IndexFunc(w.operations, func(op history.Operation) bool {
			return op.Key.Lock && op.Granted() && op.Lease == longLease
		})]
		w.operations = slices.DeleteFunc(w.operations, func(op history.Operation) bool {
			return op.Token == grant.Token && op.Action == history.Release
		})
	}
	return len(w.check(true)) > 0
}
