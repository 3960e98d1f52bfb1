// Package rehearsal lets claimlocktest run a Resumable on its own database, without adding to the client's API.
package rehearsal

import (
	"context"
	"errors"
)

// ErrIgnored wraps the error of a failed step after which the function has continued.
var ErrIgnored = errors.New("claimlock: the function ignored a step's error")

// Run is set by the client. It runs a Resumable[In, Out] once, and sends every statement to db, an Executor. input is
// an *In, and result an *Out.
var Run func(ctx context.Context, resumable, db any, step map[string]any, input, result any) error
