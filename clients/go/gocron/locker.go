// Package claimlockgocron runs each gocron job on only one of several schedulers.
package claimlockgocron

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/go-co-op/gocron/v2"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

// A Locker implements [gocron.Locker]. A job locks the resource "gocron:" followed by its name, so give every job
// a unique name of printable ASCII with [gocron.WithName].
type Locker struct {
	client  *claimlock.Client
	options claimlock.LockOptions
	held    sync.Map // Job name to *claimlock.Lock.
	queue   queue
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
	return &Locker{client: client, options: options, queue: queue{
		created: time.Now(), idleGap: min(options.HoldAtLeast/2, time.Second), jobs: map[string]*position{},
	}}, nil
}

// Lock fails, so that gocron skips the run, if the server is unavailable, or with [claimlock.ErrLockHeld] if another
// scheduler holds the lock or ran the job while this run was queued.
func (l *Locker) Lock(ctx context.Context, job string) (lock gocron.Lock, err error) {
	queued := l.queue.enter(job)
	defer l.queue.leave(job)
	if !queued {
		if lock, err = l.hold(ctx, job); err != nil {
			return nil, err
		}
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, 2*time.Second) // Quorum locks stay available when claims are not.
		defer cancel()
	}
	history, err := openHistory(ctx, l.client, job)
	if err != nil {
		if queued && (errors.Is(err, claimlock.ErrUnavailable) || errors.Is(err, claimlock.ErrInFlight)) {
			return nil, err
		}
		l.warnUnrecorded(ctx, job, err) // A deployment may allow only locks.
		if queued {
			return l.hold(ctx, job)
		}
		return lock, nil
	}
	defer history.close(ctx)
	if queued {
		if l.queue.match(job, history.starts) {
			return nil, fmt.Errorf("claimlockgocron: another scheduler ran this tick: %w", &claimlock.LockHeldError{Resource: "gocron:" + job})
		}
		if lock, err = l.hold(ctx, job); err != nil {
			return nil, err
		}
	}
	start, err := history.add(ctx)
	if err != nil {
		l.warnUnrecorded(ctx, job, err) // Skipping would drop the run, because HoldAtLeast now excludes the others.
	}
	l.queue.ran(job, start)
	return lock, nil
}

func (l *Locker) warnUnrecorded(ctx context.Context, job string, err error) {
	l.warned.Do(func() {
		slog.WarnContext(ctx, "claimlockgocron: cannot record runs, so a queued run may repeat one; check for the claim role", "job", job, "error", err)
	})
}

// hold uses WithLock, so that closing the client does not release the lock of a running job.
func (l *Locker) hold(ctx context.Context, job string) (gocron.Lock, error) {
	lockCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer context.AfterFunc(ctx, cancel)() // ctx limits only the acquisition.
	acquired, finished, result := make(chan struct{}), make(chan struct{}), make(chan error, 1)
	go func() {
		defer cancel()
		result <- l.client.WithLock(lockCtx, "gocron:"+job, l.options, func(_ context.Context, lock *claimlock.Lock) error {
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
