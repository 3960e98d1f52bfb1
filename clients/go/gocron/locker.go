// Package claimlockgocron runs each gocron job on only one of several schedulers.
package claimlockgocron

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"github.com/go-co-op/gocron/v2"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

// maxStarts is the capacity of gocron's queues.
const maxStarts = 1000

// runner finds gocron on the stack, which is the only sign of WithLimitConcurrentJobs that a locker gets.
var runner = regexp.MustCompile(`\(\*executor\)\.(?:(limitModeRunner)|singletonModeRunner|start\.func[\d.]+)\(`)

var validResource = regexp.MustCompile(`^[ -~]{1,255}$`)

func resourceOf(job string) string {
	if resource := "gocron:" + job; validResource.MatchString(resource) {
		return resource
	}
	return fmt.Sprintf("gocron:utf8-sha256:%x", sha256.Sum256([]byte(job)))
}

// A Locker implements [gocron.Locker]. A job locks the resource "gocron:" followed by its name, so give every job
// a unique name with [gocron.WithName]. A name that is too long, or not printable ASCII, is replaced by "utf8-sha256:"
// and its digest in hex.
type Locker struct {
	client  *claimlock.Client
	options claimlock.LockOptions
	held    sync.Map // Job name to *claimlock.Lock.
	queue   *queue
	warned  sync.Once
}

// NewLocker requires options.HoldAtLeast, without which a scheduler whose clock is behind would run a short job
// again. It should exceed the clock skew between schedulers, and be shorter than the interval between runs.
func NewLocker(client *claimlock.Client, options claimlock.LockOptions) (*Locker, error) {
	if options.HoldAtLeast <= 0 {
		return nil, errors.New("claimlockgocron: HoldAtLeast must be positive")
	}
	if options.Shared || options.Token != "" || options.Wait > 0 {
		return nil, errors.New("claimlockgocron: Shared, Token and Wait would let a job run twice")
	}
	options.Wait = claimlock.NoWait
	return &Locker{client: client, options: options, queue: newQueue(min(options.HoldAtLeast/2, time.Second))}, nil
}

// Lock fails, so that gocron skips the run, if the server is unavailable, or with [claimlock.ErrLockHeld] if another
// scheduler holds the lock or ran the job while this run was queued. A queued run also fails without the claim role.
func (l *Locker) Lock(ctx context.Context, job string) (lock gocron.Lock, err error) {
	start, caller := time.Now().UnixMilli(), runner.FindSubmatch(debug.Stack())
	if caller == nil {
		l.warnOnce(ctx, "Lock was not called by a known gocron runner", nil)
	}
	queued := caller != nil && caller[1] != nil
	l.queue.enter(job)
	defer func() {
		l.queue.leave(job)
		if _, held := err.(*claimlock.LockHeldError); err != nil && !held { // gocron does not log lock errors.
			slog.WarnContext(ctx, "claimlockgocron: run skipped", "job", job, "error", err)
		}
	}()
	if !queued {
		if lock, err = l.hold(ctx, job); err != nil {
			return nil, err
		}
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, 2*time.Second) // Quorum locks stay available when claims are not.
		defer cancel()
	}
	// The job's latest starts are the checkpoint of a claim that is never completed, so only one scheduler has them
	// open at a time. The wait outlasts the lease of one that has crashed.
	history, _, unrecorded := l.client.Begin(ctx, claimlock.Request{
		Scope: "gocron", Key: fmt.Sprintf("runs:%x", sha256.Sum256([]byte(job))), OnLeaseOver: claimlock.TakeOver,
		Lease: 5 * time.Second, Wait: 10 * time.Second,
	})
	var starts []int64
	if history != nil {
		defer history.Abandon(ctx, claimlock.AbandonOptions{NoEffect: true, KeepCheckpoint: true})
		_ = json.Unmarshal(history.Checkpoint, &starts) // Empty before the first run.
	}
	latest := slices.Max(append(starts, 0))
	if queued {
		if unrecorded != nil {
			return nil, fmt.Errorf("claimlockgocron: cannot check whether a queued run has already happened, which needs a credential with `--role claim`: %w", unrecorded)
		}
		if l.queue.match(job, starts...) {
			err = &claimlock.LockHeldError{Resource: resourceOf(job)}
			if age := time.Since(time.UnixMilli(latest)); age > l.options.HoldAtLeast {
				err = fmt.Errorf("claimlockgocron: another scheduler ran the job %v ago, presumably for this tick: %w", age.Round(time.Millisecond), err)
			}
			return nil, err
		}
		if lock, err = l.hold(ctx, job); err != nil {
			return nil, err
		}
	}
	if history != nil {
		start = max(start, latest+1)
		l.queue.match(job, start)
		checkpoint, _ := json.Marshal(append(starts[max(0, len(starts)-maxStarts):], start))
		unrecorded = history.SaveCheckpoint(ctx, checkpoint)
	}
	if unrecorded != nil { // Skipping would drop the run, because HoldAtLeast now excludes the others.
		l.warnOnce(ctx, "cannot record runs; check for the claim role", unrecorded)
	}
	return lock, nil
}

func (l *Locker) warnOnce(ctx context.Context, cause string, err error) {
	l.warned.Do(func() { slog.WarnContext(ctx, "claimlockgocron: queued runs may repeat: "+cause, "error", err) })
}

// hold uses WithLock, so that a job that ends while the client is closing still releases its lock.
func (l *Locker) hold(ctx context.Context, job string) (gocron.Lock, error) {
	lockCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer context.AfterFunc(ctx, cancel)() // ctx limits only the acquisition.
	acquired, finished, result := make(chan struct{}), make(chan struct{}), make(chan error, 1)
	go func() {
		defer cancel()
		result <- l.client.WithLock(lockCtx, resourceOf(job), l.options, func(_ context.Context, lock *claimlock.Lock) error {
			l.held.Store(job, lock)
			defer l.held.CompareAndDelete(job, lock)
			close(acquired)
			<-finished
			return nil
		})
	}()
	select {
	case err := <-result:
		return nil, err
	case <-acquired:
	}
	return unlockFunc(sync.OnceValue(func() error {
		defer l.queue.leave(job)
		close(finished)
		return <-result
	})), nil
}

// Held returns the lock of a running job, or nil. gocron cannot stop a job whose lock is lost, so a job should call
// Held when it starts, and use the lock's context and fencing token.
func (l *Locker) Held(job string) *claimlock.Lock {
	value, _ := l.held.Load(job)
	lock, _ := value.(*claimlock.Lock)
	return lock
}

type unlockFunc func() error

func (f unlockFunc) Unlock(context.Context) error { return f() }
