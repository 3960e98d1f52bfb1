package claimlock

import (
	"cmp"
	"context"
	"fmt"
)

// Fence returns [ErrLeaseLost] and aborts tx if the lock is lost, or a later holder has fenced a transaction. Otherwise
// later holders cannot pass Fence until tx ends. Call it first in the transaction, and roll back after any error.
//
// tx is as in [Once]. A shared lock is refused.
func (l *Lock) Fence(ctx context.Context, tx any, options ...TxOption) error {
	if l == nil {
		return fmt.Errorf("%w: Fence needs a lock, and FenceLeader the context that Lead passes to its work", ErrUsage)
	}
	return fence(ctx, tx, []*Lock{l}, l.Err, options)
}

// Fence is [Lock.Fence] for every lock of the group. A group with a shared lock is refused.
func (g *LockGroup) Fence(ctx context.Context, tx any, options ...TxOption) error {
	if len(g.locks) == 0 {
		return nil
	}
	return fence(ctx, tx, g.locks, g.Err, options)
}

type leaderKey struct{}

// FenceLeader is [Lock.Fence] for the work of [Client.Lead]. ctx must be, or derive from, that work's context.
func FenceLeader(ctx context.Context, tx any, options ...TxOption) error {
	lock, _ := ctx.Value(leaderKey{}).(*Lock)
	return lock.Fence(ctx, tx, options...)
}

func fence(ctx context.Context, tx any, locks []*Lock, loss func() error, options []TxOption) error {
	for _, l := range locks {
		if l.shared {
			return fmt.Errorf("%w: fence needs an exclusive lock, but %q is shared", ErrUsage, l.lease.ref.GetLock().Resource)
		}
		if l.tenant == "" {
			return errNoTenant
		}
	}
	db, err := databaseOf(tx)
	if err != nil {
		return err
	}
	// A loss cancels the holder's context, but the statements must still run to abort the transaction.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), statementTimeout)
	defer cancel()
	// This fails outside a transaction, which it would not do inside a function.
	if _, err := db.QueryText(ctx, "LOCK TABLE claimlock_fences IN ROW EXCLUSIVE MODE"); err != nil {
		return cmp.Or(loss(), databaseError(ctx, err))
	}
	for i, l := range locks {
		check := l.Err
		if i == len(locks)-1 {
			check = loss // This checks every lock of a group, so it runs only once.
		}
		holder := sqlArguments{
			"version": schemaVersion, "tenant": l.tenant, "resource": l.lease.ref.GetLock().Resource, "token": l.FencingToken,
			"is_held": check() == nil, "lease_ms": cmp.Or(l.lease.duration, defaultLease).Milliseconds(),
		}
		for _, option := range options {
			option(holder)
		}
		if _, err := callSQL(ctx, db, "claimlock_fence", holder); err != nil {
			return cmp.Or(loss(), err)
		}
	}
	return nil
}
