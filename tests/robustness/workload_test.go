package robustness

import (
	"context"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"path"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/claimlock/claimlock/tests/robustness/history"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

const (
	clients = 8
	// Clients contend for a sliding window of keys. A claim completes only once, and the server recognizes a retry
	// only within 16 grants of a claim or 100 of a lock.
	window         = 4
	cyclesPerClaim = 8
	cyclesPerLock  = 100
	// Some requests return to this many claims behind the window, which a recent fault may have damaged.
	revisited = 32

	lockWait, claimWait = 100 * time.Millisecond, 20 * time.Millisecond
)

// habits describe a workload's clients.
type habits struct {
	wait    time.Duration // how long they queue for every second lock
	idle    time.Duration // the longest pause between cycles
	orderly bool          // omits endings, end_on_close and operators
}

// paced clients leave CPU time for the replicas, Sentinels and proxies.
var paced = habits{wait: lockWait, idle: 20 * time.Millisecond}

// workload runs random claim and lock cycles until it is finished. On a quorum it uses only locks.
type workload struct {
	*recorder
	habits
	random     *rand.Rand // for the fault schedule
	cycles     atomic.Int64
	running    context.Context
	stop       func()
	counters   sync.Map // lock name → *counter
	lastGrants sync.Map // key → its latest delivered grant

	holders  int
	probed   history.Key
	lapses   sync.Map // lock name → how its holder lost it
	mayLapse bool     // whether an outage or a clock step may end a lease
}

// startWorkload starts the clients.
func startWorkload(t *testing.T, config lab.Config, h habits) *workload {
	h.orderly = h.orderly || config.Redlock != ""
	name := t.Name()
	if config.QuorumSize > 0 {
		name = path.Dir(name) // Claimlock and node-redlock run as sibling tests, with the same schedule.
	}
	random := rand.New(rand.NewPCG(*seed, uint64(crc32.ChecksumIEEE([]byte(name)))))
	w := &workload{recorder: newRecorder(t, config), random: random, habits: h}
	w.running, w.stop = context.WithCancel(t.Context())
	for id := range clients {
		c := client{w, id, rand.New(rand.NewPCG(random.Uint64(), 0))}
		w.background.Go(func() {
			for w.running.Err() == nil {
				c.cycle()
				time.Sleep(time.Duration(c.random.Float64() * float64(h.idle)))
			}
		})
	}
	return w
}

func claimKey(n int64) history.Key { return history.Key{Name: fmt.Sprint("claim-", n)} }
func lockKey(n int64) history.Key  { return history.Key{Name: fmt.Sprint("lock-", n), Lock: true} }

// hashTag returns the part of the Redis key that determines its Cluster slot.
func hashTag(key history.Key) string {
	if key.Lock {
		return "default/" + key.Name
	}
	return "default//" + key.Name
}

func (w *workload) busyClaim() history.Key {
	return claimKey(w.cycles.Load()/cyclesPerClaim + window/2)
}
func (w *workload) busyLock() history.Key { return lockKey(w.cycles.Load()/cyclesPerLock + window/2) }

func (w *workload) finish() {
	w.awaitCoverage()
	w.stopAndRead()
}

// stopAndRead stops the clients and reads every key, which exposes losses that no client has seen yet.
func (w *workload) stopAndRead() {
	w.stop()
	w.background.Wait()
	keys, seen := make(chan history.Key, len(w.operations)), map[history.Key]bool{}
	for _, op := range w.operations {
		if !seen[op.Key] {
			seen[op.Key] = true
			keys <- op.Key
		}
	}
	close(keys)
	for client := range clients {
		w.background.Go(func() {
			for key := range keys {
				w.do(w.request(client, key, w.longestLease()))
			}
		})
	}
	w.background.Wait()
}

// verdict is the result for either the claims or the locks of a run.
type verdict struct {
	promised   bool
	violations int
}

// verify checks the claims or the locks. Violations fail the test only if the configuration promises to have none.
func (w *workload) verify(locks, promised bool) verdict {
	violations := w.check(locks)
	for name, c := range w.counters.Range {
		if lost := c.(*counter).lostIncrements(); locks && lost > 0 && !slices.Contains(violations, name.(string)) {
			violations = append(violations, fmt.Sprintf("%s (%d lost increments)", name, lost))
		}
	}
	for name, lapse := range w.lapses.Range {
		if locks && !w.mayLapse && !slices.Contains(violations, name.(string)) {
			violations = append(violations, fmt.Sprintf("%s (%s)", name, lapse))
		}
	}
	if promised && len(violations) > 0 {
		totals.violations.Add(int64(len(violations)))
		w.t.Errorf("violations on %v; histories are in %s", violations, w.Dir)
	}
	return verdict{promised, len(violations)}
}
