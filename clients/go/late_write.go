package claimlock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	withdrawFunction = "claimlock_withdraw"
	recordFunction   = "claimlock_record"
	// lateWritePause follows each failure, and limits the tries on one pool however many writes are waiting.
	lateWritePause = 50 * time.Millisecond
)

// A lateWrite records what only this process knows about a call: its result, or that it was not sent. It is retried after
// CallOnce has returned, and is safe to send at any time and more than once.
type lateWrite struct {
	reference, function string
	arguments           sqlArguments
	more                []string
	written             atomic.Bool
}

func (s *step) lateWrite(function string, more ...string) *lateWrite {
	return &lateWrite{reference: s.reference, function: function, arguments: s.arguments, more: more}
}

// send makes one try. ctx limits only the wait for a connection.
func (w *lateWrite) send(ctx context.Context, db database) (err error) {
	// An Executor may panic once its connection is released, and no handler is there to recover.
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("%w: the database handle panicked: %v", ErrUsage, value)
		}
	}()
	s := session{database: db}
	defer s.disconnect()
	if err = s.connect(ctx, neverStarved); err == nil {
		_, err = s.query(ctx, w.function, w.arguments, w.more...)
	}
	return err
}

// report tells the operator what to do about a write that may be lost. It does nothing if err is nil.
func (w *lateWrite) report(ctx context.Context, err error) {
	var message string
	switch {
	case err == nil || w.written.Load():
		return
	case w.function == recordFunction:
		message = "the result of a call was not recorded, so the next attempt will look it up"
	default:
		message = fmt.Sprintf("a call that was not sent may stay pending; to allow another try, run SELECT claimlock_resolve_unsent('%s', '%s');",
			w.reference, w.arguments["invocation"])
	}
	slog.WarnContext(ctx, "claimlock: "+message, "reference", w.reference, "error", err)
}

// writeLater keeps a write for the call's next invocation and, unless db belongs to the handler, retries it in the
// background like a completion. failure is that of the last try, if there was one.
func (c *lifetime) writeLater(ctx context.Context, db database, w *lateWrite, failure error) {
	forget, keep := c.lateWrites.add(w), completionRetryTimeout
	if c == resumerLifetime {
		keep = defaultGiveUpAfter // The function's next try may be hours away.
	}
	if !db.isShared() || !c.enter(&c.tasks) {
		w.report(ctx, cmp.Or(failure, ErrClosed))
		time.AfterFunc(keep, forget)
		return
	}
	if c == resumerLifetime { // There is no Close to report it if the process exits first.
		w.report(ctx, cmp.Or(failure, errors.New("the pool is busy")))
	}
	go func() {
		defer c.tasks.Done()
		defer forget()
		activity, done := db.activity()
		defer done()
		ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
		defer cancel()
		defer context.AfterFunc(c.closed, cancel)()
		w.report(ctx, c.persistWhile(ctx, isTransient, func(ctx context.Context) error { return w.sendInTurn(ctx, db, activity.turn) }))
	}()
}

// sendInTurn returns as soon as ctx ends, even during the statement, so that Close keeps to its time limit.
func (w *lateWrite) sendInTurn(ctx context.Context, db database, turn chan struct{}) error {
	select {
	case turn <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	result := make(chan error, 1)
	go func() {
		var err error
		if !w.written.Load() {
			err = w.send(ctx, db)
		}
		if err != nil {
			time.Sleep(lateWritePause)
		}
		<-turn
		result <- err
	}()
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// lateWrites holds the outstanding writes.
type lateWrites struct {
	mu          sync.Mutex
	byReference map[string][]*lateWrite
}

func (l *lateWrites) add(w *lateWrite) (forget func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byReference == nil {
		l.byReference = map[string][]*lateWrite{}
	}
	l.byReference[w.reference] = append(l.byReference[w.reference], w)
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.byReference[w.reference] = slices.DeleteFunc(l.byReference[w.reference], func(other *lateWrite) bool { return other == w })
		if len(l.byReference[w.reference]) == 0 {
			delete(l.byReference, w.reference)
		}
	}
}

// flush sends a call's outstanding writes, so that its next intent does not find it pending.
func (l *lateWrites) flush(ctx context.Context, s *session, reference string) {
	if s.kind == kindTransaction { // A rollback would undo them.
		return
	}
	l.mu.Lock()
	writes := slices.Clone(l.byReference[reference])
	l.mu.Unlock()
	for _, w := range writes {
		if w.written.Load() {
			continue
		}
		if _, err := s.query(ctx, w.function, w.arguments, w.more...); err != nil {
			return // The others would fail too, and each could take statementTimeout.
		}
		w.written.Store(true)
	}
}
