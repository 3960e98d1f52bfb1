package claimlock

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/claimlock/claimlock/clients/go/internal/jsonvalue"
)

// Once calls work in tx, so that its writes commit at most once for the claim's key and the name. Every attempt gets
// the same result, which is stored as JSON, unencrypted, and is limited to 64 KiB. The key must never be reused.
//
// tx is an open transaction of database/sql, pgx, GORM or bun, or an [Executor], on a PostgreSQL database with the output
// of `claimlock schema`. work must write only through tx. The caller commits it, or rolls it back after an error. If tx is
// still open when the claim's work returns, that is [ErrUsage]: no result is stored, and the policy applies.
//
// If Once fails before calling work, another attempt may have done it. The claim is then abandoned instead of being
// completed, even if the caller handles the error, unless a later Once with that name gets further.
func Once[Tx, T any](
	ctx context.Context, claim *Claim, tx Tx, name string, work func(context.Context, Tx) (T, error), options ...TxOption,
) (T, error) {
	return runStep(claim, tx, name, onceBody(ctx, tx, work, options))
}

func onceBody[Tx, T any](ctx context.Context, tx Tx, work func(context.Context, Tx) (T, error), options []TxOption) func(*step) (T, error) {
	return traced(ctx, "once", func(ctx context.Context, s *step) (zero T, err error) {
		// A connection is refused even after BEGIN: if other code rolled back, its next write would autocommit.
		if s.db.kind != kindTransaction && s.db.kind != kindExecutor {
			return zero, fmt.Errorf("%w: Once needs a transaction, such as a *sql.Tx or a pgx.Tx, but this %T is not one", ErrUsage, tx)
		}
		for _, option := range options {
			option(s.arguments)
		}
		reply, err := callStep(ctx, s.db, "claimlock_begin", s.arguments)
		if err != nil {
			return zero, err
		}
		if reply.Action == "replay" { // An earlier attempt may have written its record in this same transaction.
			s.requireCommit()
		}
		if reply.Action != "run" {
			return storedResult[T](s, reply)
		}
		// Only after the insert, which blocks a successor, does a valid lease prove that none has responded.
		if err := s.checkHeld(); err != nil {
			return zero, err
		}
		s.markUsed()
		s.resolve()
		s.outcome = "ran"
		result, err := work(ctx, tx)
		if err != nil {
			return zero, err
		}
		text, decoded, err := encodeStepResult(result)
		if err != nil {
			return zero, fmt.Errorf("%w: the result of step %q cannot be stored: %w", ErrUsage, s.name, err)
		}
		if s.strictness == refuseChanges { // Otherwise only a replay would fail.
			if _, err := decodeStored[T](s, fmt.Sprintf("result of step %q", s.name), text); err != nil {
				return zero, err
			}
		}
		if _, err := callStep(ctx, s.db, "claimlock_finish", s.arguments, text, ""); err != nil {
			return zero, err
		}
		s.requireCommit()
		return decoded, nil
	})
}

// encodeStepResult also decodes the result, so that none is stored that a retry could not read.
func encodeStepResult[T any](result T) (text string, decoded T, err error) {
	data, err := jsonvalue.Marshal(result)
	if err == nil {
		err = jsonvalue.Unmarshal(data, &decoded)
	}
	return string(data), decoded, err
}

// storedResult resolves the step, unless its result is unreadable: the caller could take that for a failed effect.
func storedResult[T any](s *step, reply sqlReply) (zero T, err error) {
	result, err := decodeStored[T](s, fmt.Sprintf("result of step %q", s.name), reply.Result)
	if err != nil {
		return zero, err
	}
	s.resolve()
	return result, nil
}

// decodeStored refuses JSON that decodes to another value, or logs a warning if the step's strictness allows the change.
func decodeStored[T any](s *step, subject, text string) (value T, err error) {
	if err := jsonvalue.Unmarshal([]byte(text), &value); err != nil {
		return value, fmt.Errorf("%w: the stored %s cannot be decoded: %w", ErrUsage, subject, err)
	}
	path := jsonvalue.Changed([]byte(text), value)
	if path == "" {
		return value, nil
	}
	message := fmt.Sprintf("the stored %s has the member %s, which decoding as %T loses or changes", subject, escapeControls(path), value)
	switch s.strictness {
	case refuseChanges:
		return value, fmt.Errorf("%w: %s; read every member that an older version stored, or add `Strict: false` to accept the loss", ErrUsage, message)
	case refuseRenames:
		if err := jsonvalue.CheckRenames([]byte(text), value); err != nil {
			return value, fmt.Errorf("%w: the stored %s cannot be decoded: %w", ErrUsage, subject, err)
		}
	}
	slog.Warn("claimlock: "+message, "reference", s.arguments["id"])
	return value, nil
}
