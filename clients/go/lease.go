package claimlock

import (
	"cmp"
	"context"
	"sync/atomic"
	"time"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
	"github.com/claimlock/claimlock/clients/go/internal/tracing"
)

const (
	defaultLease = 30 * time.Second
	// firstRenewal attaches a lease to the stream, which reports a loss immediately. Shorter work never needs it.
	firstRenewal       = time.Second
	minRenewalInterval = 5 * time.Millisecond
	// The server ends an EndOnClose lease 4.5 s after the connection becomes unresponsive. gRPC cannot ping often
	// enough to notice that first, so such a lease is renewed at heartbeatInterval and given up after maxSilence.
	heartbeatInterval = 2 * time.Second
	maxSilence        = 4 * time.Second
)

// A lease renews a claim or lock, and cancels its context before the server could grant it to another caller.
type lease struct {
	client     *Client
	ref        *pb.LeaseRef
	duration   time.Duration // Zero for the server's default.
	fixed      bool          // See LockOptions.FixedLease.
	endOnClose bool
	lockDelay  time.Duration // Only the caller's own, because the server may reduce or ignore the default.
	renewUnary func(context.Context) error
	onClose    func(context.Context) error
	scoped     bool        // The client runs the work itself. Otherwise the application holds the lease, and Close leaves it.
	working    atomic.Bool // It is scoped, and its work has not returned.
	completed  atomic.Bool // The holder has completed the claim in SQL, so its work continues without a lease.
	completing atomic.Bool // The holder has sent a Complete, which a renewal or notification may report first.

	expiredIdle atomic.Bool // It is fixed, and expired outside any work that the client runs.

	ctx    context.Context
	cancel context.CancelCauseFunc
	wake   chan struct{}
	// active is done once the lease has stopped. Unlike ctx, it outlasts the holder's own cancellation: work that ignores
	// one still needs its lease.
	active       context.Context
	deactivate   context.CancelFunc
	stopRenewals func() // Nil if they never started.

	// The rest is guarded by client.mu.
	expires     time.Time
	stream      *stream   // The stream that renewed it last.
	contact     time.Time // With endOnClose: when the last request that this stream responded to was sent.
	cutoff      time.Time // With endOnClose: when it may be granted to another caller because of the stream.
	loss        error
	stopped     bool
	undelivered bool // Its group is still being acquired.
	expiryTimer *time.Timer
	recordLoss  tracing.RecordLoss // Nil if the holder is not traced, or the lease's end is known.
}

// start returns false if the client is closing.
func (l *lease) start(parent context.Context, g grant, recordLoss tracing.RecordLoss) bool {
	c := l.client
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closing.Err() != nil {
		return false
	}
	c.leases[l] = struct{}{}
	l.ctx, l.cancel = context.WithCancelCause(parent)
	l.wake = make(chan struct{}, 1)
	l.active, l.deactivate = context.WithCancel(context.Background())
	l.expires, l.recordLoss = g.expiry(), recordLoss
	l.expiryTimer = time.AfterFunc(time.Until(l.expires), func() { _ = l.err() })
	if l.isManagedLocked() {
		l.startRenewalsLocked()
	}
	return true
}

// isManagedLocked reports whether the client renews the lease.
func (l *lease) isManagedLocked() bool { return !l.fixed || l.undelivered }

func (l *lease) startRenewalsLocked() {
	delay := min(l.interval(), time.Until(l.expires)/2)
	if l.endOnClose {
		delay = 0
	} else if !l.fixed {
		delay = min(delay, firstRenewal)
	}
	ctx, cancel := context.WithCancel(l.active)
	timer := time.AfterFunc(delay, func() { l.renewLoop(ctx) })
	l.stopRenewals = func() {
		timer.Stop()
		cancel()
	}
}

func (l *lease) awaitWork(limit time.Duration) {
	for start := time.Now(); l.working.Load() && time.Since(start) < limit; {
		time.Sleep(minPollInterval)
	}
}

func (l *lease) interval() time.Duration {
	interval := max(cmp.Or(l.duration, defaultLease)/3, minRenewalInterval)
	if l.endOnClose {
		return min(interval, heartbeatInterval)
	}
	return interval
}

func (l *lease) renewLoop(ctx context.Context) {
	c := l.client
	if !c.enter(&c.loops) {
		return
	}
	defer c.loops.Done()
	var retries backoff
	for ctx.Err() == nil {
		next := time.Now().Add(l.interval())
		if err := l.renew(ctx); err == nil {
			retries = 0
		} else {
			next = earliest(next, time.Now().Add(retryAfter(err)+retries.next(maxBackoff)))
		}
		select {
		case <-ctx.Done():
		case <-l.wake:
		case <-time.After(time.Until(next)):
		}
	}
}

// renew tries the stream, and leaves enough time to fall back to a unary RPC. A fixed lease never joins the stream.
func (l *lease) renew(ctx context.Context) error {
	if !l.fixed && l.client.renewOnStream(ctx, l, min(l.timeLeft()/2, attemptTimeout)) || ctx.Err() != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, l.timeLeft()*2/3)
	defer cancel()
	return l.renewUnary(ctx)
}

// timeLeft is the time available for a renewal. Only a claim is renewed after it has expired.
func (l *lease) timeLeft() time.Duration {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	if left := time.Until(l.deadlineLocked()); left > 0 {
		return left
	}
	return max(l.duration, 2*attemptTimeout)
}

func (l *lease) renewNow() {
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// A renewal is a response to RenewClaim, RenewLock or KeepAlive.
type renewal interface {
	GetRenewed() *pb.Renewed
	GetLost() *pb.Lost
}

func (l *lease) apply(sent time.Time, response renewal) error {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	return l.applyLocked(sent, response)
}

func (l *lease) applyLocked(sent time.Time, response renewal) error {
	if lost := response.GetLost(); lost != nil {
		l.endLocked(lost)
		return lostError(lost)
	}
	if response.GetRenewed() == nil {
		return unknownOutcome("renewal")
	}
	l.checkLocked() // A late response must not hide an expiry.
	if expires := (grant{sent, response.GetRenewed().LeaseLeft.AsDuration()}).expiry(); expires.After(l.expires) {
		l.expires = expires
		l.checkLocked()
	}
	return nil
}

// endLocked applies the server's report that the lease has ended.
func (l *lease) endLocked(lost *pb.Lost) {
	if !l.stopped && !(l.completing.Load() && lost.Reason == pb.LossReason_LOSS_REASON_COMPLETED) {
		l.traceEndLocked(lost)
	}
	if lost.GetCompletedByHolder() {
		l.completed.Store(true)
		l.stopLocked()
	} else {
		l.loseLocked(lostError(lost))
	}
}

// tieLocked records that the lease may end with its stream at any time after contact.
func (l *lease) tieLocked(contact time.Time) {
	l.contact, l.cutoff = contact, contact.Add(max(maxSilence, l.lockDelay))
	l.checkLocked()
}

// untieLocked records that the lease no longer ends with a stream.
func (l *lease) untieLocked() {
	l.checkLocked()
	l.cutoff = time.Time{}
	l.checkLocked()
}

func (l *lease) deadlineLocked() time.Time {
	if l.cutoff.IsZero() {
		return l.expires
	}
	return earliest(l.expires, l.cutoff)
}

// checkLocked reports an expiry, or sets the timer for it.
func (l *lease) checkLocked() {
	if l.stopped || l.loss != nil {
		return
	}
	if left := time.Until(l.deadlineLocked()); left > 0 {
		l.expiryTimer.Reset(left)
		return
	}
	if l.isManagedLocked() || l.working.Load() {
		l.traceLossLocked("unconfirmed")
	} else {
		l.expiredIdle.Store(true)
	}
	l.loss = &LeaseLostError{Reason: LossNotRenewed, Detail: "no renewal succeeded in time"}
	l.cancel(l.loss)
	// A claim remains renewable until it is taken over, and renewing it keeps a duplicate from starting.
	if l.ref.GetClaim() == nil {
		l.stopLocked()
	}
}

// err checks the clock itself, because timers fire late after the process was paused.
func (l *lease) err() error {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	l.checkLocked()
	return l.loss
}

func (l *lease) lose(loss *LeaseLostError) {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	l.loseLocked(loss)
}

func (l *lease) loseLocked(loss *LeaseLostError) {
	if l.loss == nil {
		l.loss = loss
		l.cancel(loss)
	}
	l.stopLocked()
}

func (l *lease) stopLocked() {
	if l.stopped {
		return
	}
	l.stopped = true
	l.expiryTimer.Stop()
	l.deactivate()
	if l.stopRenewals != nil {
		l.stopRenewals()
	}
	delete(l.client.leases, l)
	if l.stream != nil {
		l.stream.detachLocked(l)
	}
}
