package claimlockgocron

import (
	"slices"
	"sync"
	"time"
)

// A queue recognises runs that another scheduler has made while they waited in gocron, perhaps beyond HoldAtLeast.
// gocron does not pass a run's scheduled time, but every scheduler calls Lock once per tick. Each run elsewhere
// therefore cancels one queued run here.
type queue struct {
	created time.Time
	idleGap time.Duration // A longer pause between calls means that nothing was waiting.

	mu           sync.Mutex
	active, idle time.Time            // When the last call, and the last such pause, ended.
	called       map[string]time.Time // When each job's last call ended.
	matched      map[string]int64     // Each job's latest start that is accounted for, in Unix milliseconds.
}

func newQueue(idleGap time.Duration) *queue {
	return &queue{created: time.Now(), idleGap: idleGap, called: map[string]time.Time{}, matched: map[string]int64{}}
}

func (q *queue) enter(job string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if time.Since(q.active) > q.idleGap {
		q.idle = time.Now()
	}
	if last := q.called[job]; q.idle.After(last) {
		// No tick up to the last call is still queued. Another scheduler may have started that call's tick just after it.
		q.matched[job] = max(q.matched[job], q.created.UnixMilli()-1, last.Add(q.idleGap/4).UnixMilli())
	}
}

func (q *queue) leave(job string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.active = time.Now()
	q.called[job] = q.active
}

// match accounts for one of the job's runs, if any is left.
func (q *queue) match(job string, starts ...int64) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	next, _ := slices.BinarySearch(starts, q.matched[job]+1)
	if next < len(starts) {
		q.matched[job] = starts[next]
	}
	return next < len(starts)
}
