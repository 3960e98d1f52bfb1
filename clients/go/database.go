package claimlock

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"time"
)

type databaseKind int

const (
	kindConnection databaseKind = iota
	kindTransaction
	kindPool
	kindExecutor // The application's own, which may be any of the others.
)

// A database is the handle that an application passes to Once, CallOnce or Fence.
type database struct {
	Executor
	kind databaseKind
	pool *sqlPool // Only for kindPool.
	key  any      // Identifies the handle in a map.

	outerClosed reflect.Value // Only for a nested transaction of pgx: the flag that the end of the outermost one sets.

	saysPool bool // Only for kindExecutor.
}

// isShared is false if the handle belongs to the handler, so that it must not be used after CallOnce has returned.
func (db database) isShared() bool { return db.kind == kindPool || db.saysPool }

// isOpenTransaction reports whether a transaction that has written is still open. After its end, a driver refuses
// the statement without sending it.
func (db database) isOpenTransaction() bool {
	if db.outerClosed.IsValid() {
		return !db.outerClosed.Bool()
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	id, err := db.QueryText(ctx, "SELECT coalesce(CAST(pg_current_xact_id_if_assigned() AS text), '')")
	if db.kind == kindExecutor { // Its refusal is not recognizable.
		return id != "" || sqlState(err) == "25P02"
	}
	const pgxClosed = "tx is closed" // The message of pgx.ErrTxClosed.
	return err == nil || !errors.Is(err, sql.ErrTxDone) && !strings.Contains(err.Error(), pgxClosed)
}

func databaseOf(handle any) (db database, err error) {
	if executor, ok := handle.(Executor); ok {
		marker, ok := handle.(interface{ IsPool() bool })
		return database{Executor: executor, kind: kindExecutor, key: keyOf(handle), saysPool: ok && marker.IsPool()}, nil
	}
	inner, err := unwrapORM(handle)
	if err != nil {
		return db, err
	}
	if value := reflect.ValueOf(inner); !value.IsValid() || value.Kind() == reflect.Pointer && value.IsNil() {
		return db, fmt.Errorf("%w: the database handle (%T) is nil or not open; pass a driver's, or a claimlock.Executor", ErrUsage, handle)
	}
	if querier, ok := inner.(sqlQuerier); ok {
		db.Executor, db.pool = sqlQuery(querier), standardPool(querier)
	} else if query := pgxQuery(inner); query != nil {
		db.Executor, db.pool = query, pgxPool(inner)
	} else {
		return db, fmt.Errorf("%w: %T is not from database/sql, pgx, GORM or bun, and does not implement claimlock.Executor", ErrUsage, handle)
	}
	switch inner.(type) {
	case interface{ Rollback() error }, interface{ Rollback(context.Context) error }:
		db.kind, db.pool = kindTransaction, nil
	}
	if reflect.TypeOf(inner).String() == "*pgx.dbSimulatedNestedTx" { // A savepoint, with no public way to its transaction.
		if db.outerClosed = privateField(privateField(reflect.ValueOf(inner), "tx"), "closed"); db.outerClosed.Kind() != reflect.Bool {
			return db, fmt.Errorf("%w: nested transactions of this pgx version are not supported; pass the outermost one", ErrUsage)
		}
	}
	if db.pool != nil {
		db.kind, db.key = kindPool, keyOf(inner)
	}
	return db, nil
}

func keyOf(handle any) any {
	if reflect.ValueOf(handle).Comparable() {
		return handle
	}
	return reflect.TypeOf(handle)
}

// unwrapORM returns the database/sql handle in a handle of GORM or bun, and any other handle unchanged. That bypasses
// their placeholders, statement caches and error translation. It reads exported fields, so that neither is imported.
func unwrapORM(handle any) (any, error) {
	if _, ok := handle.(sqlQuerier); ok {
		if reflect.ValueOf(handle).MethodByName("NewRaw").IsValid() { // A bun.IDB, or a type that embeds one.
			return unwrapORM(cmp.Or(field(handle, "Tx"), field(handle, "Conn"), field(handle, "DB"), field(handle, "IDB")))
		}
		return handle, nil
	}
	// In a GORM transaction, the handle's own ConnPool is still the pool.
	inner := field(field(handle, "Statement"), "ConnPool")
	if inner == nil {
		return handle, nil
	}
	if err, ok := field(handle, "Error").(error); ok { // As after a failed Begin.
		return nil, err
	}
	if field(handle, "DryRun") == true {
		return nil, fmt.Errorf("%w: a GORM session with DryRun would record a step without its writes", ErrUsage)
	}
	for field(inner, "Stmts") != nil { // The wrappers of PrepareStmt, which can nest.
		inner = cmp.Or(field(inner, "Tx"), field(inner, "ConnPool"))
	}
	return inner, nil
}

// privateField returns a field of the struct that holder points to, or the zero Value.
func privateField(holder reflect.Value, name string) reflect.Value {
	for holder.Kind() == reflect.Pointer || holder.Kind() == reflect.Interface {
		holder = holder.Elem()
	}
	if holder.Kind() != reflect.Struct {
		return reflect.Value{}
	}
	return holder.FieldByName(name)
}

// field returns an exported field of a struct, or of a pointer to one, or nil.
func field(holder any, name string) any {
	value := reflect.Indirect(reflect.ValueOf(holder))
	if value.Kind() != reflect.Struct {
		return nil
	}
	found, ok := value.Type().FieldByName(name)
	if !ok {
		return nil
	}
	value, err := value.FieldByIndexErr(found.Index)
	if err != nil {
		return nil
	}
	return value.Interface()
}
