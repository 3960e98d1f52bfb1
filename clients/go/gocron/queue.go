package claimlockgocron

import (
	"bytes"
	"runtime/debug"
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
	active, idle time.Time // When the last call, and the last such pause, ended.
	jobs         map[string]*position
}

// A position is this scheduler's place in a job's history.
type position struct {
	matched, seen int64 // The latest starts that it has accounted for, and read.
	active        time.Time
}

// enter reports whether this run may have been queued.
func (q *queue) enter(job string) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.jobs[job] == nil {
		q.jobs[job] = &position{matched: q.created.UnixMilli()}
	}
	if time.Since(q.active) > q.idleGap {
		q.idle = time.Now()
	}
	p := q.jobs[job]
	if time.Since(p.active) <= q.idleGap && p.seen != 0 {
		return true // It waited for its previous run, as in singleton mode.
	}
	if q.idle.After(p.active) {
		p.matched = max(p.matched, p.seen) // The rest are ticks that this scheduler missed.
	}
	// Under WithLimitConcurrentJobs, it can wait for jobs that use no locker. Only the stack reveals that option.
	return bytes.Contains(debug.Stack(), []byte(".limitModeRunner("))
}

func (q *queue) leave(job string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.active = time.Now()
	q.jobs[job].active = q.active
}

// match accounts for one run of another scheduler, if any is left.
func (q *queue) match(job string, starts []int64) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	p := q.jobs[job]
	next, _ := slices.BinarySearch(starts, p.matched+1)
	if next < len(starts) {
		p.matched, p.seen = starts[next], starts[len(starts)-1]
	}
	return next < len(starts)
}

func (q *queue) ran(job string, start int64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.jobs[job].matched, q.jobs[job].seen = start, start
}
