package claimlock

import (
	"context"
	"encoding/hex"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"

	"github.com/claimlock/claimlock/clients/go/internal/rehearsal"
)

// Steps is what one run of a [Resumable] passes to [OnceIn] and [CallOnceIn]. Every run must use the same names in the same
// order, one step at a time. After a step's error, the function must return an error, or repeat that step or its transaction.
type Steps struct {
	// Key and Scope are those of the claim under which the function was started.
	Key, Scope string

	function *step
	identity []byte
	memory   any // In a rehearsal, it replaces the database of every step.

	mu              sync.Mutex
	done            []string
	failed          []stepFailure
	running, closed bool
	hasResult       bool
}

type stepFailure struct {
	name string
	err  error
}

// OnceIn is [Once] inside a [Resumable]. Commit tx before the function returns, and before any step outside tx.
func OnceIn[Tx, T any](
	ctx context.Context, steps *Steps, tx Tx, name string, work func(context.Context, Tx) (T, error), options ...TxOption,
) (T, error) {
	return runStepIn(steps, tx, name, onceBody(ctx, tx, work, options))
}

// CallOnceIn is [CallOnce] inside a [Resumable]. [Call.Recover] must look the call up and never repeat it: a resumer
// may run after the provider has forgotten an idempotency key.
func CallOnceIn[T any](ctx context.Context, steps *Steps, db any, name string, call Call[T]) (T, error) {
	return runStepIn(steps, db, name, callBody(ctx, call))
}

func newSteps(function *step, memory any) (*Steps, error) {
	s := &Steps{function: function, memory: memory}
	s.Key, _ = function.arguments["key"].(string)
	s.Scope, _ = function.arguments["scope"].(string)
	identity, _ := function.arguments["claim"].(string)
	var err error
	s.identity, err = hex.DecodeString(identity)
	return s, err
}

func runStepIn[T any](steps *Steps, db any, name string, body func(*step) (T, error)) (result T, err error) {
	if steps == nil || steps.function == nil {
		return result, fmt.Errorf("%w: Steps come only from a Resumable; in a test, use claimlocktest.Rehearse", ErrUsage)
	}
	s, err := steps.start(name)
	if err != nil {
		return result, err
	}
	err = fmt.Errorf("claimlock: step %q panicked", name) // Replaced if it returns.
	defer func() { steps.end(name, err) }()
	if steps.memory != nil {
		db = steps.memory
	}
	handle, invalid := databaseOf(db)
	if invalid != nil {
		return result, invalid
	}
	s.db = handle
	return body(s)
}

// start enforces the rules that the database cannot see.
func (s *Steps) start(name string) (*step, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.hasResult {
		slog.Error("claimlock: step did not run and will not be resumed: its function had returned", "name", name, "reference", s.function.arguments["id"])
	}
	if s.running || s.closed {
		err := fmt.Errorf("%w: step %q started while another was running, or after its function had returned", ErrUsage, name)
		s.failed = append(s.failed, stepFailure{name, err})
		return nil, err
	}
	isRetry := slices.Contains(s.done, name) || slices.ContainsFunc(s.failed, func(f stepFailure) bool { return f.name == name })
	if err := s.ignored(); err != nil && !isRetry {
		return nil, err
	}
	s.running = true
	reference, arguments := referenceOf(s.identity, name), s.arguments()
	arguments["resumable"], arguments["id"], arguments["name"] = arguments["id"], reference, name
	return &step{
		claim: s.function.claim, lifetime: s.function.lifetime, name: name, reference: reference, arguments: arguments,
		strictness: s.function.strictness, quiet: s.memory != nil,
	}, nil
}

func (s *Steps) end(name string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.running = false
	if err != nil {
		s.failed = append(s.failed, stepFailure{name, err})
		return
	}
	s.failed = slices.DeleteFunc(s.failed, func(f stepFailure) bool { return f.name == name })
	if !slices.Contains(s.done, name) {
		s.done = append(s.done, name)
	}
}

// close refuses further steps, and returns the arguments of claimlock_close or the reason not to call it.
func (s *Steps) close(hasReturnedValue bool) (sqlArguments, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	if len(s.failed) > 0 {
		s.function.failedStep = s.failed[0].name
	}
	if s.running {
		return nil, fmt.Errorf("%w: the function returned while a step was running", ErrUsage)
	}
	s.hasResult = s.hasResult || hasReturnedValue && len(s.failed) == 0
	return s.arguments(), s.ignored()
}

func (s *Steps) arguments() sqlArguments {
	arguments := maps.Clone(s.function.arguments)
	arguments["done"] = append([]string{}, s.done...) // Never null in JSON.
	return arguments
}

func (s *Steps) ignored() error {
	if len(s.failed) == 0 {
		return nil
	}
	return fmt.Errorf("%w: step %q: %w", rehearsal.ErrIgnored, s.failed[0].name, s.failed[0].err)
}
