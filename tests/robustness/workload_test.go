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
)

// workload runs random claim and lock cycles until it is finished. On a quorum it uses only locks.
type workload struct {
	*recorder
	random   *rand.Rand // for the fault schedule
	wait     time.Duration
	cycles   atomic.Int64
	running  context.Context
	stop     func()
	counters sync.Map // lock name → *counter

	holders  int
	probed   history.Key
	lapses   sync.Map // lock name → how its holder lost it
	mayLapse bool     // whether an outage or a clock step may end a lease
}

// startWorkload starts the clients. They queue for every second lock, for at most wait.
func startWorkload(t *testing.T, config lab.Config, wait time.Duration) *workload {
	name := t.Name()
	if config.QuorumSize > 0 {
		name = path.Dir(name) // Claimlock and node-redlock run as sibling tests, with the same schedule.
	}
	random := rand.New(rand.NewPCG(*seed, uint64(crc32.ChecksumIEEE([]byte(name)))))
	w := &workload{recorder: newRecorder(t, config), random: random, wait: wait}
	w.running, w.stop = context.WithCancel(t.Context())
	for client := range clients {
		random := rand.New(rand.NewPCG(random.Uint64(), 0))
		w.background.Go(func() {
			for w.running.Err() == nil {
				w.cycle(client, random)
				time.Sleep(time.Duration(random.IntN(20)) * time.Millisecond)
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

func (w *workload) cycle(client int, random *rand.Rand) {
	cycle, offset := w.cycles.Add(1), random.Int64N(window)
	request := w.request(client, claimKey(cycle/cyclesPerClaim+offset), w.longestLease())
	if random.IntN(2) == 0 || w.QuorumSize > 0 {
		n := cycle/cyclesPerLock + offset
		request.Key, request.Wait = lockKey(n), time.Duration(n%2)*w.wait
	}
	pause := time.Duration(random.IntN(5)) * time.Millisecond
	if random.IntN(20) == 0 { // a holder that pauses beyond its lease
		request.Lease, pause = shortLease, 2*shortLease
	}
	renewal, end := random.IntN(4), history.Release
	if random.IntN(3) > 0 && !request.Key.Lock {
		end = history.Complete
	}

	grant := w.do(request)
	if !grant.Granted() {
		return
	}
	if grant.Key.Lock {
		c, _ := w.counters.LoadOrStore(grant.Key.Name, &counter{})
		c.(*counter).increment(grant.Fence, func() { time.Sleep(pause) })
	} else {
		time.Sleep(pause)
	}
	switch renewal {
	case 0:
		grant = w.use(grant, history.Renew)
	case 1:
		grant = w.keepAlive(grant)
		w.closeStream(grant.Token)
	}
	if grant.Outcome == history.OK {
		w.use(grant, end)
	}
}

// finish stops the clients and reads every key, which exposes losses that no client has seen yet.
func (w *workload) finish() {
	w.stop()
	w.background.Wait()
	keys, seen := make(chan history.Key, len(w.operations)), map[history.Key]bool{}
	kinds := map[string]bool{}
	for _, op := range w.operations {
		if !seen[op.Key] {
			seen[op.Key] = true
			keys <- op.Key
		}
		if op.Outcome == history.OK {
			kinds[fmt.Sprint(op.Action, " lock=", op.Key.Lock, " stream=", op.OnStream)] = true
		}
	}
	close(keys)
	rpcs := 9
	if w.QuorumSize > 0 {
		rpcs = 4
	}
	if len(kinds) < rpcs {
		w.t.Errorf("not all %d kinds of request succeeded: %v", rpcs, kinds)
	}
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
