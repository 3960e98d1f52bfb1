package claimlock

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

// recordRetryTimeout limits how long CallOnce retries recording a result before it leaves that to the background.
const recordRetryTimeout = 10 * time.Second

// A Call is an external effect for [CallOnce]. Run and Recover are required.
type Call[T any] struct {
	// Run makes the call with [Try.Reference], without retries. It returns a definite refusal, such as a declined card,
	// as a result. An error means that the outcome is unknown, unless Run has called [Try.SetNoEffect].
	Run func(ctx context.Context, try *Try) (T, error)
	// Recover looks up an earlier call at the provider, and returns its result or [ErrCallNotFound]. A nil result is an error.
	Recover func(ctx context.Context, reference string) (T, error)
	// RerunAfter, unless it is zero, allows another try if the last one is this old and Recover does not find it. A try
	// that is delayed for longer then happens twice. It must be at least the lease.
	RerunAfter time.Duration
	// ResendWithin, unless it is zero, states that Run sends the reference as an idempotency key, which the provider keeps
	// for twice this time. Within it, a call that Recover does not find is sent again at once. It cannot be
	// combined with RerunAfter.
	ResendWithin time.Duration
}

// A Try is one execution of [Call.Run].
type Try struct {
	// Reference is the step's [Claim.Reference], by which [Call.Recover] finds the call.
	Reference string

	noEffect atomic.Bool
}

// SetNoEffect declares that the provider has not acted on this try, and never will. Call it just before returning an
// error: the next try may then start immediately. It says nothing about the claim's other work.
func (t *Try) SetNoEffect() { t.noEffect.Store(true) }

// CallOnce starts an external call at most once for the claim's key and the name. If an earlier attempt left no result,
// it looks the call up instead. Results, keys and the database are as in [Once], but db is a pool or a connection outside
// any transaction, such as a *sql.DB or a *pgxpool.Pool. Give it a small pool of its own; see [WithStarvationTimeout].
// Its statements ignore the cancellation of ctx for up to 10 s each.
//
// If the outcome is unknown, the error is a [PendingError]. After any error except that of a try without effect, the
// claim is abandoned instead of being completed, even if the caller handles the error.
//
// If the database fails before the result, or the fact that Run did not start, is recorded, the client keeps trying for
// 10 minutes. It does not do that on a single connection, or on an [Executor] that may be one, and logs a statement for
// the operator instead.
func CallOnce[T any](ctx context.Context, claim *Claim, db any, name string, call Call[T]) (T, error) {
	return runStep(claim, db, name, callBody(ctx, call))
}

func callBody[T any](ctx context.Context, call Call[T]) func(*step) (T, error) {
	return traced(ctx, "call_once", func(ctx context.Context, s *step) (zero T, err error) {
		if call.Run == nil || call.Recover == nil {
			return zero, fmt.Errorf("%w: call %q needs both Run and Recover", ErrUsage, s.name)
		}
		i := &invocation{step: s, session: session{database: s.db}}
		if i.starvationTimeout, err = starvationTimeout(ctx); err != nil {
			return zero, err
		}
		if err := context.Cause(ctx); err != nil {
			return zero, err
		}
		s.arguments["invocation"] = rand.Text()
		if call.RerunAfter != 0 {
			s.arguments["rerun_after_ms"] = call.RerunAfter.Milliseconds()
		}
		if call.ResendWithin != 0 {
			s.arguments["resend_within_ms"] = call.ResendWithin.Milliseconds()
		}
		defer i.withdraw(ctx)
		defer i.disconnect()
		if err := i.connect(ctx, i.starvationTimeout); err != nil {
			return zero, err
		}
		s.lifetime.lateWrites.flush(ctx, &i.session, s.reference)
		intent, err := i.intend(ctx, 0)
		if err != nil {
			return zero, err
		}
		outcomeOfRun := "ran"
		if intent.Action == "recover" {
			outcomeOfRun = "resent"
			i.disconnect()
			found, err := callProvider(ctx, s, call.Recover, s.reference)
			switch {
			case err == nil:
				s.outcome = "recovered"
				return recordCall(ctx, i, 0, found)
			case !errors.Is(err, ErrCallNotFound):
				return zero, s.pending(ctx, err)
			case !intent.MayRerun:
				return zero, s.pending(ctx, nil)
			}
			intent, err = i.intend(ctx, intent.Tries)
			if err != nil || intent.Action == "recover" {
				return zero, s.pending(ctx, err)
			}
		}
		if intent.Action != "run" {
			return storedResult[T](s, intent)
		}
		s.outcome = outcomeOfRun
		return call.send(ctx, i, intent.Tries)
	})
}

// An invocation is one execution of CallOnce.
type invocation struct {
	*step
	session
	starvationTimeout time.Duration
	// mustWithdraw is true while the database may hold an intent of this invocation for which nothing was sent.
	mustWithdraw bool
}

// intend takes the number of the try that the provider did not know, or 0.
func (i *invocation) intend(ctx context.Context, notFound int) (sqlReply, error) {
	if err := i.connect(ctx, i.starvationTimeout); err != nil {
		return sqlReply{}, err
	}
	i.mustWithdraw = true // Before the statement, which may panic.
	intent, err := i.query(ctx, "claimlock_intend", i.arguments, strconv.Itoa(notFound))
	i.mustWithdraw = intent.Action == "run" || isUnanswered(err) || err != nil && i.resent
	return intent, err
}

// isUnanswered is true if a statement failed, but not because the database refused it for good or for another attempt.
func isUnanswered(err error) bool { return isTransient(err) && !errors.Is(err, ErrInFlight) }

func (c Call[T]) send(ctx context.Context, i *invocation, tries int) (zero T, err error) {
	_, err = i.query(ctx, "claimlock_confirm", i.arguments, strconv.Itoa(tries))
	if err := cmp.Or(err, i.checkHeld(), context.Cause(ctx)); err != nil {
		_ = i.markUnsent(ctx, tries) // If this fails, the intent is withdrawn.
		return zero, err
	}
	i.disconnect()
	try := &Try{Reference: i.reference}
	i.mustWithdraw = false
	result, err := callProvider(ctx, i.step, c.Run, try)
	if err == nil {
		return recordCall(ctx, i, tries, result)
	}
	if !try.noEffect.Load() {
		return zero, i.pending(ctx, err)
	}
	if failure := i.markUnsent(ctx, tries); failure != nil {
		return zero, i.pending(ctx, failure)
	}
	i.resolve()
	return zero, err
}

// markUnsent makes one try. If that gets no answer, a withdrawal follows.
func (i *invocation) markUnsent(ctx context.Context, tries int) error {
	ctx, cancel := outlast(ctx, statementTimeout)
	defer cancel()
	i.mustWithdraw = true
	if err := i.connect(ctx, i.starvationTimeout); err != nil {
		return err
	}
	_, err := i.query(ctx, "claimlock_unsent", i.arguments, strconv.Itoa(tries))
	i.mustWithdraw = isUnanswered(err)
	return err
}

// withdraw is deferred, so that it covers every way out of CallOnce.
func (i *invocation) withdraw(ctx context.Context) {
	if !i.mustWithdraw {
		return
	}
	write := i.lateWrite(withdrawFunction)
	var err error
	// A single connection, or a client that is closing, has no later opportunity.
	if !i.isShared() || i.lifetime.closing.Err() != nil || ctx.Err() == nil && !i.pool.isFull() {
		wait, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseWait)
		defer cancel()
		if err = write.send(wait, i.db); !isTransient(err) {
			write.report(ctx, err)
			return
		}
	}
	i.lifetime.writeLater(ctx, i.db, write, err)
}

// callProvider calls Run or Recover, and reports the call as pending if that panics.
func callProvider[A, T any](ctx context.Context, s *step, callback func(context.Context, A) (T, error), argument A) (T, error) {
	s.markUsed()
	returned := false
	defer func() {
		if !returned {
			_ = s.pending(ctx, errors.New("the callback panicked"))
		}
	}()
	result, err := callback(ctx, argument)
	returned = true
	return result, err
}

// recordCall returns the first result that any attempt recorded. tries is 0 for a result from Recover.
func recordCall[T any](ctx context.Context, i *invocation, tries int, result T) (zero T, err error) {
	text, _, err := encodeStepResult(result)
	if err != nil {
		return zero, i.unstorable(ctx, result, err)
	}
	if tries == 0 && text == "null" {
		return zero, i.pending(ctx, fmt.Errorf("%w: Recover returned nil; return a result or ErrCallNotFound", ErrUsage))
	}
	reply, err := i.record(ctx, strconv.Itoa(tries), text, "")
	if state := sqlState(err); state == "CL011" || strings.HasPrefix(state, "22") { // Too large, or not in the database's encoding.
		return zero, i.unstorable(ctx, result, err)
	}
	if err != nil {
		return zero, i.pending(ctx, err)
	}
	return storedResult[T](i.step, reply)
}

func (i *invocation) record(ctx context.Context, args ...string) (reply sqlReply, err error) {
	ctx, cancel := outlast(ctx, recordRetryTimeout)
	defer cancel()
	start := time.Now()
	i.queued = 0
	for retries := backoff(0); ; {
		if err = i.connect(ctx, neverStarved); err == nil {
			reply, err = i.query(ctx, recordFunction, i.arguments, args...)
		}
		if !isTransient(err) {
			return reply, err
		}
		// An Executor may reconnect. Without a background retry, this is its last chance.
		if i.kind == kindExecutor && !i.isShared() && retries == 0 {
			retries++
			continue
		}
		if i.pool == nil || time.Since(start)-i.queued >= recordRetryTimeout || i.lifetime.sleep(ctx, retries.next(maxBackoff)) != nil {
			i.lifetime.writeLater(ctx, i.db, i.lateWrite(recordFunction, args...), err)
			return reply, err
		}
	}
}

// outlast returns a context that ends with ctx, but not before the minimum time has passed.
func outlast(ctx context.Context, minimum time.Duration) (context.Context, func()) {
	detached, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	timer := time.AfterFunc(minimum, func() {
		select {
		case <-ctx.Done():
			cancel(context.DeadlineExceeded)
		case <-detached.Done():
		}
	})
	return detached, func() {
		timer.Stop()
		cancel(nil)
	}
}

// unstorable is not a PendingError, which would ask for a retry that cannot help.
func (s *step) unstorable(ctx context.Context, result any, cause error) error {
	err := fmt.Errorf("%w: call %q with reference %s has happened, but its result, a %T, cannot be stored; return an ID instead: %w",
		ErrUsage, s.name, s.reference, result, cause)
	slog.ErrorContext(ctx, err.Error())
	return err
}

func (s *step) pending(ctx context.Context, cause error) error {
	if !s.quiet {
		slog.WarnContext(ctx, "claimlock: "+pendingKind(s.name)+" is pending", "name", s.name, "reference", s.reference, "error", cause)
	}
	if s.tracker != nil {
		s.tracker.mu.Lock()
		defer s.tracker.mu.Unlock()
	}
	s.err = &PendingError{Name: s.name, Reference: s.reference, Cause: cause}
	return s.err
}
