package claimlock

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	// schemaVersion is the version of `claimlock schema` that this client needs.
	schemaVersion = 4
	// statementTimeout limits the statements that ignore the caller's cancellation.
	statementTimeout = 10 * time.Second
)

// An Executor connects [Once], [CallOnce] and [Lock.Fence] to a PostgreSQL driver. They accept the transactions,
// connections and pools of database/sql, pgx, GORM and bun directly, so only other drivers need one. One that is passed to
// [Once] must refuse the work's statements after its transaction has ended, or they would commit without a record.
//
// If it takes a connection from a pool for each statement, give it the method IsPool() bool, which returns true.
// [CallOnce] then retries a failed statement in the background, and [StartResumer] accepts it.
type Executor interface {
	// QueryText runs a statement with the text parameters $1, $2, …, and returns its value, or "" if it has no row.
	// It must read the reply to its end, because an error can follow the row, and must not retry. An error from
	// PostgreSQL must have, or wrap one that has, the method SQLState() string.
	QueryText(ctx context.Context, statement string, args ...string) (string, error)
}

type sqlQuerier interface {
	QueryContext(context.Context, string, ...any) (*sql.Rows, error)
}

// rows is what database/sql and pgx have in common. Both close it when Next returns false.
type rows interface {
	Next() bool
	Scan(...any) error
	Err() error
}

type queryFunc func(ctx context.Context, statement string, args []any) (rows, error)

func (query queryFunc) QueryText(ctx context.Context, statement string, args ...string) (text string, err error) {
	values := make([]any, len(args))
	for i, arg := range args {
		values[i] = arg
	}
	result, err := query(ctx, statement, values)
	if err != nil {
		return "", err
	}
	for result.Next() {
		err = result.Scan(&text)
	}
	if err != nil {
		return "", err
	}
	return text, result.Err()
}

func sqlQuery(db sqlQuerier) queryFunc {
	return func(ctx context.Context, statement string, args []any) (rows, error) {
		return db.QueryContext(ctx, statement, args...)
	}
}

// pgxQuery returns nil if db lacks pgx's Query method. An interface for it would have to import pgx.Rows.
func pgxQuery(db any) queryFunc {
	method := reflect.ValueOf(db).MethodByName("Query")
	if !method.IsValid() || method.Type().NumOut() != 2 {
		return nil
	}
	in := []reflect.Type{reflect.TypeFor[context.Context](), reflect.TypeFor[string](), reflect.TypeFor[[]any]()}
	out := []reflect.Type{method.Type().Out(0), reflect.TypeFor[error]()}
	if method.Type() != reflect.FuncOf(in, out, true) || !out[0].Implements(reflect.TypeFor[rows]()) {
		return nil
	}
	return func(ctx context.Context, statement string, args []any) (rows, error) {
		returned := method.CallSlice([]reflect.Value{reflect.ValueOf(ctx), reflect.ValueOf(statement), reflect.ValueOf(args)})
		result, _ := returned[0].Interface().(rows)
		err, _ := returned[1].Interface().(error)
		return result, err
	}
}

// sqlArguments is the first parameter of most SQL functions, a JSON object.
type sqlArguments map[string]any

// A TxOption configures the transaction of [Once] or [Lock.Fence].
type TxOption func(sqlArguments)

// IdleTimeout sets how long the transaction may be idle before PostgreSQL ends it, which limits how long a paused holder
// blocks its successor. The default is idle_in_transaction_session_timeout or, if that is unset or at least a day,
// twice the lease and at least 60 s. Zero removes the limit.
func IdleTimeout(timeout time.Duration) TxOption {
	return func(arguments sqlArguments) { arguments["idle_timeout_ms"] = timeout.Milliseconds() }
}

type sqlReply struct {
	Action, Result string
	Tries          int
	MayRerun       bool `json:"may_rerun"`
	Warning, Error string
	Input, Ticket  string
	Step           sqlArguments
}

// callSQL sends arguments as JSON, unless it is a string.
func callSQL(ctx context.Context, db Executor, function string, arguments any, more ...string) (reply sqlReply, err error) {
	first, isText := arguments.(string)
	if !isText {
		data, err := json.Marshal(arguments)
		if err != nil {
			return reply, err
		}
		first = string(data)
	}
	args := append([]string{first}, more...)
	placeholders := make([]string, len(args))
	for i := range args {
		placeholders[i] = "$" + strconv.Itoa(i+1)
	}
	statement := "SELECT " + function + "(" + strings.Join(placeholders, ", ") + ")"
	if strings.HasPrefix(function, "claimlock_take") {
		// A resumer's poll has no version parameter. This makes an older schema refuse it before it counts a try.
		statement += fmt.Sprintf(" FROM claimlock_enter(CAST(json_build_object('version', %d) AS text))", schemaVersion)
	}
	text, err := db.QueryText(ctx, statement, args...)
	if err != nil {
		return reply, databaseError(ctx, err)
	}
	if err := json.Unmarshal([]byte(text), &reply); err != nil {
		return reply, fmt.Errorf("%w: the Executor did not return the JSON value of %s: %w", ErrUsage, function, err)
	}
	if reply.Warning != "" {
		slog.WarnContext(ctx, "claimlock: "+escapeControls(reply.Warning))
	}
	if reply.Error != "" {
		slog.ErrorContext(ctx, "claimlock: "+escapeControls(reply.Error))
	}
	return reply, nil
}

// callStep is callSQL for a step, whose row another attempt may have locked or taken over.
func callStep(ctx context.Context, db Executor, function string, arguments any, more ...string) (sqlReply, error) {
	reply, err := callSQL(ctx, db, function, arguments, more...)
	if sqlState(err) == "55P03" {
		inFlight := &InFlightError{RetryAfter: stepRetryDelay}
		if step, _ := arguments.(sqlArguments); step["function"] != nil { // A Resumable has several reasons, which its log needs.
			return reply, fmt.Errorf("%w: %v", inFlight, err)
		}
		err = inFlight
	}
	return reply, err
}

func sqlState(err error) string {
	var coded interface{ SQLState() string }
	if errors.As(err, &coded) {
		return coded.SQLState()
	}
	var bun interface{ Field(byte) string } // pgdriver.Error has the fields of PostgreSQL's ErrorResponse.
	if errors.As(err, &bun) {
		return bun.Field('C')
	}
	return ""
}

// isTransient reports whether a statement that callStep failed to run may have taken effect, or may succeed later.
func isTransient(err error) bool {
	if state := sqlState(err); len(state) == 5 {
		// 25006 is a read-only transaction, as during a failover.
		return slices.Contains([]string{"08", "40", "53", "55", "57", "58"}, state[:2]) || state == "25006"
	}
	return err != nil && !errors.Is(err, ErrMismatch) && !errors.Is(err, ErrUsage)
}

// databaseError maps the error of one of the client's own statements.
func databaseError(ctx context.Context, err error) error {
	switch sqlState(err) {
	case "CL010":
		return &MismatchError{}
	case "CL012":
		return &LeaseLostError{Reason: LossTakenOver, Detail: err.Error()}
	case "CL011", "CL013":
		return fmt.Errorf("%w: %w", ErrUsage, err)
	case "25P01":
		return fmt.Errorf("%w: fence needs an open transaction: %w", ErrUsage, err)
	case "42883", "42P01":
		return fmt.Errorf("%w: apply the output of `claimlock schema` to this database: %w", ErrUsage, err)
	case "":
		if cause := context.Cause(ctx); errors.Is(cause, ErrLeaseLost) {
			return fmt.Errorf("%w: %w", cause, err)
		}
		// A *sql.Tx does not reveal its driver, so another database product shows only in its errors.
		if ctx.Err() == nil && !errors.Is(err, sql.ErrTxDone) && !errors.As(err, new(net.Error)) {
			return fmt.Errorf("claimlock: the connection is unusable, or the database is not PostgreSQL: %w", err)
		}
	}
	return err
}
