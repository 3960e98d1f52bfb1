package claimlock

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"runtime/debug"
	"time"

	"github.com/claimlock/claimlock/clients/go/internal/jsonvalue"
	"github.com/claimlock/claimlock/clients/go/internal/rehearsal"
	"github.com/claimlock/claimlock/clients/go/internal/tracing"
)

const (
	resumablePrefix    = "resumable:"
	defaultGiveUpAfter = 72 * time.Hour
)

// A Resumable is a function whose input is stored beside its [Steps], so that a [Resumer] can finish it after a
// crash. A resumer never starts the first step, and does start every later one, so a direct charge must be the first.
// Input and result are stored like the result of [Once]. A Resumable is safe for concurrent use.
type Resumable[In, Out any] struct {
	name       string
	function   func(context.Context, *Steps, In) (Out, error)
	options    ResumableOptions
	strictness strictness
}

// ResumableOptions configure a [Resumable].
type ResumableOptions struct {
	// Delay is the time from the start of a step until a resumer may take the function. The wait doubles after each of
	// a resumer's tries. The default is 1 minute.
	Delay time.Duration
	// GiveUpAfter is the age at which resumers leave the function to an operator. The default is 72 hours.
	GiveUpAfter time.Duration
	// Strict is true, the default, or false. A strict run fails before its next step if decoding the input or a result would
	// lose or change a stored member, as after a field is renamed. The function then stays unfinished. It also refuses
	// an input that [Request.JSON] would refuse. With false, both only log a warning.
	Strict any
}

// NewResumable takes a name that is unique in the database. It panics if an argument is invalid.
func NewResumable[In, Out any](name string, function func(context.Context, *Steps, In) (Out, error), options ResumableOptions) *Resumable[In, Out] {
	options.Delay, options.GiveUpAfter = cmp.Or(options.Delay, time.Minute), cmp.Or(options.GiveUpAfter, defaultGiveUpAfter)
	if name == "" || function == nil || min(options.Delay, options.GiveUpAfter) < time.Millisecond {
		panic(fmt.Errorf("%w: a Resumable needs a name, a function and durations of at least 1 ms; got %q and %+v", ErrUsage, name, options))
	}
	switch options.Strict {
	case nil, true:
		return &Resumable[In, Out]{name, function, options, refuseChanges}
	case false:
		return &Resumable[In, Out]{name, function, options, refuseNothing}
	}
	panic(fmt.Errorf("%w: Strict must be true or false, got %#v", ErrUsage, options.Strict))
}

// Run calls the function with the first input that was stored for the claim's key, or returns its stored result. db is
// as in [CallOnce], and must be the database of the steps.
//
// If the function fails after one of its steps may have happened, the error is a [PendingError]: the claim is abandoned,
// and a retry or a resumer continues. Run may be called again under the same claim only after an error.
func (r *Resumable[In, Out]) Run(ctx context.Context, claim *Claim, db any, input In) (Out, error) {
	return runStep(claim, db, resumablePrefix+r.name, traced(ctx, "run", func(ctx context.Context, s *step) (result Out, err error) {
		if _, isRepeated := s.tracker.runs.LoadOrStore(r.name, true); isRepeated {
			return result, fmt.Errorf("%w: this attempt has already run %q; use one key for each run", ErrUsage, r.name)
		}
		succeeded := false
		defer func() {
			if !succeeded {
				s.tracker.runs.Delete(r.name)
			}
		}()
		result, err = r.run(ctx, s, input)
		succeeded = err == nil
		return result, err
	}))
}

func (r *Resumable[In, Out]) run(ctx context.Context, s *step, input In) (zero Out, err error) {
	opened, err := r.open(ctx, s, input)
	if err != nil {
		return zero, err
	}
	if opened.Action != "run" {
		return storedResult[Out](s, opened)
	}
	s.markUsed()
	s.outcome = "ran"
	result, failure := r.execute(ctx, s, opened.Input, nil)
	if failure == nil {
		return result, nil
	}
	switch reply := reportFailure(ctx, s, failure); reply.Action {
	case "discard":
		s.resolve()
		return zero, failure
	case "replay":
		slog.WarnContext(ctx, "claimlock: function failed, but already has a result", "name", s.name, "reference", s.reference, "error", failure)
		return storedResult[Out](s, reply)
	default: // Also if the statement has failed.
		return zero, s.pending(ctx, failure)
	}
}

// reportFailure returns the reply of claimlock_fail, which is empty if that fails too.
func reportFailure(ctx context.Context, s *step, failure error) sqlReply {
	arguments := maps.Clone(s.arguments)
	arguments["error_type"] = errorType(failure)
	if s.failedStep != "" {
		arguments["failed_step"] = s.failedStep
	}
	reply, _ := queryAlone(ctx, s.db, "claimlock_fail", arguments)
	return reply
}

func (r *Resumable[In, Out]) open(ctx context.Context, s *step, input In) (sqlReply, error) {
	s.strictness = r.strictness
	var text string
	var err error
	if r.strictness == refuseChanges {
		_, err = jsonvalue.MarshalRequest(input)
	}
	if err == nil {
		text, _, err = encodeStepResult(input)
	}
	if err != nil {
		return sqlReply{}, fmt.Errorf("%w: the input of %q cannot be stored: %w", ErrUsage, r.name, err)
	}
	s.arguments["function"] = r.name
	s.arguments["delay_ms"], s.arguments["give_up_ms"] = r.options.Delay.Milliseconds(), r.options.GiveUpAfter.Milliseconds()
	return queryAlone(ctx, s.db, "claimlock_open", s.arguments, text)
}

// execute calls the function and stores its result. memory is nil except in a rehearsal.
func (r *Resumable[In, Out]) execute(ctx context.Context, s *step, storedInput string, memory any) (zero Out, err error) {
	input, err := decodeStored[In](s, fmt.Sprintf("input of %q", r.name), storedInput)
	if err != nil {
		return zero, err
	}
	steps, err := newSteps(s, memory)
	if err != nil {
		return zero, err
	}
	defer steps.close(false) // Also after a panic.
	// The claim is hidden, so that code which would fail only in a resumer fails at once.
	result, err := r.function(context.WithValue(ctx, claimKey{}, (*Claim)(nil)), steps, input)
	arguments, unfinished := steps.close(err == nil)
	if err := cmp.Or(err, unfinished); err != nil {
		return zero, err
	}
	text, _, err := encodeStepResult(result)
	if err != nil {
		return zero, fmt.Errorf("%w: the result of %q cannot be stored: %w", ErrUsage, r.name, err)
	}
	ctx, cancel := outlast(ctx, statementTimeout)
	defer cancel()
	reply, err := queryAlone(ctx, s.db, "claimlock_close", arguments, text, "")
	if err != nil {
		return zero, err
	}
	return storedResult[Out](s, reply)
}

// ResumeOptions configure one call of [Resumable.Resume].
type ResumeOptions struct {
	// Limit is the maximum number of functions to run. The default is 100.
	Limit int
}

// ResumeCounts are the numbers of functions that [Resumable.Resume] has run. Each failure is logged with log/slog.
type ResumeCounts struct{ Finished, Failed int }

// Resume runs the unfinished functions that are due, one at a time, for a scheduler that is used in place of a [Resumer].
// It needs no [Client]. It fails only if it cannot take the next function from db, which is as in [Resumable.Run].
//
// When ctx ends, Resume lets the running function finish, and returns without an error. The function's context is never
// cancelled, because that could leave a call pending, so give its calls a timeout.
func (r *Resumable[In, Out]) Resume(ctx context.Context, db any, options ResumeOptions) (counts ResumeCounts, err error) {
	if options.Limit < 0 {
		return counts, fmt.Errorf("%w: negative limit %d", ErrUsage, options.Limit)
	}
	handle, err := databaseOf(db)
	if err != nil {
		return counts, err
	}
	for ctx.Err() == nil && counts.Finished+counts.Failed < cmp.Or(options.Limit, 100) {
		taken, err := queryAlone(ctx, handle, "claimlock_take", r.name)
		if err != nil && ctx.Err() == nil {
			return counts, err
		}
		if taken.Action != "run" {
			break
		}
		if r.resumeTaken(context.WithoutCancel(ctx), handle, taken) {
			counts.Finished++
		} else {
			counts.Failed++
		}
	}
	return counts, nil
}

func (r *Resumable[In, Out]) schedule() (string, time.Duration) { return r.name, r.options.Delay }

// resumeTaken runs the function in a reply of claimlock_take, and reports whether it has finished.
func (r *Resumable[In, Out]) resumeTaken(ctx context.Context, db database, taken sqlReply) bool {
	s := &step{lifetime: resumerLifetime, name: resumablePrefix + r.name, db: db, arguments: taken.Step, strictness: r.strictness}
	run := traced(ctx, tracing.Resume, func(ctx context.Context, s *step) (Out, error) {
		s.outcome = "ran"
		return r.execute(ctx, s, taken.Input, nil)
	})
	err := withoutPanic(func() error {
		_, err := run(s)
		return err
	})
	if err == nil {
		return true
	}
	slog.WarnContext(ctx, "claimlock: resumed function failed", "name", s.name, "reference", s.arguments["id"], "error", err)
	_ = withoutPanic(func() error { reportFailure(ctx, s, err); return nil })
	return false
}

type panicError struct {
	value any
	stack []byte
}

func (e panicError) Error() string { return fmt.Sprintf("panic: %v\n%s", e.value, e.stack) }

func withoutPanic(work func() error) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = panicError{value, debug.Stack()}
		}
	}()
	return work()
}

// queryAlone runs one of a function's own statements, and holds no connection afterwards.
func queryAlone(ctx context.Context, db database, function string, arguments any, more ...string) (sqlReply, error) {
	if db.kind == kindTransaction {
		return sqlReply{}, fmt.Errorf("%w: Run and Resume need a pool or a connection outside any transaction", ErrUsage)
	}
	timeout, err := starvationTimeout(ctx)
	if err != nil {
		return sqlReply{}, err
	}
	s := session{database: db}
	defer s.disconnect()
	if err := s.connect(ctx, timeout); err != nil {
		return sqlReply{}, err
	}
	return s.query(ctx, function, arguments, more...)
}

func init() {
	type rehearser interface {
		rehearse(ctx context.Context, s *step, input, result any) error
	}
	rehearsal.Run = func(ctx context.Context, resumable, db any, arguments map[string]any, input, result any) error {
		s := &step{lifetime: resumerLifetime, db: database{Executor: db.(Executor), kind: kindExecutor}, arguments: arguments}
		return resumable.(rehearser).rehearse(ctx, s, input, result)
	}
}

func (r *Resumable[In, Out]) rehearse(ctx context.Context, s *step, input, result any) error {
	opened, err := r.open(ctx, s, *input.(*In))
	if err == nil {
		*result.(*Out), err = r.execute(ctx, s, opened.Input, s.db.Executor)
	}
	return err
}
