package claimlock

import (
	"cmp"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

const (
	defaultRetention = 24 * time.Hour
	stepRetryDelay   = time.Second
	reasonUnresolved = "a step is unresolved"
)

var errUncommitted = errors.New("its transaction is still open, and could roll back after the result was stored; " +
	"call tx.Commit() before the work or handler returns")

// A strictness selects the changes of a stored value's type that fail a step.
type strictness int

const (
	refuseRenames strictness = iota // Outside a Resumable.
	refuseChanges
	refuseNothing
)

// A step is one named use of Once or CallOnce, or a run of a Resumable.
type step struct {
	claim      *Claim      // Nil for a resumer.
	tracker    *claimSteps // Nil inside a Resumable, whose whole run is one step to the claim.
	lifetime   *lifetime
	name       string
	reference  string
	db         database
	arguments  sqlArguments
	strictness strictness
	outcome    string // For its span.
	failedStep string // For a Resumable: the step whose error has ended its run.
	quiet      bool   // In a rehearsal, whose own interruptions leave calls pending.

	// Guarded by tracker.mu.
	ended bool
	err   error
}

// claimSteps decides whether a claim may be completed.
type claimSteps struct {
	mu         sync.Mutex
	attempt    string  // Set by the first step.
	unresolved []*step // This attempt does not know whether they have happened. In the order of their start.
	written    []*step // Those of Once that have run or replayed, and whose transactions the caller must end.
	running    int
	closed     bool
	outcome    stepOutcome
	runs       sync.Map // Has the name of each Resumable that is running or has returned.
}

type stepOutcome struct {
	err      error // The errors of the unresolved steps. Unless it is nil, the claim must be abandoned.
	mismatch bool  // All of them are mismatches.
}

// close refuses further steps, so that the outcome cannot change while the claim is being settled.
func (s *claimSteps) close() stepOutcome {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return s.outcome
	}
	s.closed = true
	for i, step := range s.unresolved {
		err := step.err
		if err == nil {
			err = fmt.Errorf("%w: step %q has not returned", &InFlightError{RetryAfter: stepRetryDelay}, step.name)
		}
		_, mismatch := err.(*MismatchError) // Not the cause of a pending call.
		if i > 0 {
			err, mismatch = errors.Join(s.outcome.err, err), mismatch && s.outcome.mismatch
		}
		s.outcome = stepOutcome{err, mismatch}
	}
	return s.outcome
}

// closeForResult is close for work that has returned. A step whose transaction can still roll back is unresolved.
func (s *claimSteps) closeForResult() stepOutcome {
	s.mu.Lock()
	written := s.written
	s.written = nil
	s.mu.Unlock()
	for _, step := range written {
		if step.db.isOpenTransaction() {
			s.mu.Lock()
			step.err = fmt.Errorf("%w: step %q: %w", ErrUsage, step.name, errUncommitted)
			s.unresolved = append(s.unresolved, step)
			s.mu.Unlock()
		}
	}
	return s.close()
}

func (s *claimSteps) anyStarted() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.attempt != ""
}

func (s *claimSteps) anyRunning() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.running > 0
}

// problem returns what middleware sends instead of the handler's response. keepsFailure is true after a database or
// usage error, which a handler's own failure describes better.
func (o stepOutcome) problem() (p Problem, keepsFailure bool) {
	if o.mismatch {
		return problemMismatch, false
	}
	if errors.Is(o.err, errUncommitted) {
		return problemMisconfigured, true
	}
	return problemInFlight, !errors.Is(o.err, ErrInFlight) && !errors.Is(o.err, ErrLeaseLost)
}

// reportSteps is deferred, so that the hook also learns of a pending call after a panic.
func (c *Claim) reportSteps(report func(string, error)) {
	if outcome := c.steps.close(); outcome.mismatch {
		report(problemMismatch.Kind, nil)
	} else if outcome.err != nil {
		p, _ := outcome.problem()
		report(p.Kind, outcome.err)
	}
}

// runStep calls body with a step that stays unresolved unless body resolves it.
func runStep[T any](c *Claim, db any, name string, body func(*step) (T, error)) (result T, err error) {
	if c == nil {
		return result, errNoClaim
	}
	s := &step{claim: c, tracker: &c.steps, lifetime: &c.lease.client.lifetime, name: name}
	attempt, err := s.start()
	if err != nil {
		return result, err
	}
	defer func() { s.end(err) }()
	if s.reference, err = c.reference(name); err != nil {
		return result, err
	}
	if s.db, err = databaseOf(db); err != nil {
		return result, err
	}
	s.arguments = sqlArguments{
		"version": schemaVersion, "id": s.reference, "attempt": attempt,
		"claim": hex.EncodeToString(c.identity), "request": hex.EncodeToString(c.requestDigest),
		"scope": c.ref.Scope, "key": c.ref.Key, "name": name,
		"lease_ms":     cmp.Or(c.lease.duration, defaultLease).Milliseconds(),
		"retention_ms": cmp.Or(c.retention, defaultRetention).Milliseconds(),
	}
	return body(s)
}

func (s *step) start() (attempt string, err error) {
	all := s.tracker
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.closed {
		return "", &LeaseLostError{Reason: LossReleased, Detail: "the claim's work has already ended"}
	}
	if all.attempt == "" {
		all.attempt = rand.Text()
	}
	all.running++
	all.unresolved = append(all.unresolved, s)
	return all.attempt, nil
}

// resolve also resolves the earlier, failed uses of the step's name.
func (s *step) resolve() {
	if s.tracker == nil {
		return
	}
	all := s.tracker
	all.mu.Lock()
	defer all.mu.Unlock()
	i := slices.Index(all.unresolved, s)
	earlier := slices.DeleteFunc(all.unresolved[:i], func(other *step) bool { return other.name == s.name && other.ended })
	all.unresolved = append(earlier, all.unresolved[i+1:]...)
}

// requireCommit makes the claim's result depend on the end of the step's transaction. For a Resumable, the database checks that.
func (s *step) requireCommit() {
	if s.tracker != nil {
		s.tracker.mu.Lock()
		defer s.tracker.mu.Unlock()
		s.tracker.written = append(s.tracker.written, s)
	}
}

// checkHeld is the lease check. A resumer has none, because the database alone orders it with other runs.
func (s *step) checkHeld() error {
	if s.claim == nil {
		return nil
	}
	return s.claim.checkHeld()
}

// markUsed records that the attempt may have had an effect.
func (s *step) markUsed() {
	if s.claim != nil {
		s.claim.used.Store(true)
	}
}

func (s *step) end(err error) {
	all := s.tracker
	all.mu.Lock()
	defer all.mu.Unlock()
	all.running--
	s.ended, s.err = true, cmp.Or(err, s.err)
}
