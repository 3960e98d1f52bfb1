package claimlock

import (
	"testing"
	"time"
)

func TestLimiter(t *testing.T) {
	// Calls start at 0 ms. Three end `gap` ms apart, with a rejection or a response. The rest are cancelled.
	for name, test := range map[string]struct{ calls, rejected, gap, at, limit int64 }{
		"halved once, then raised": {100, 2, 1, 2000, 51},
		"lifted":                   {100, 2, 1, 3100, 5000},
		"queue in the client":      {2000, 0, 400, 2000, 500},
		"paused server":            {2000, 0, 600, 2000, 5000},
	} {
		l, at := limiter{}, time.UnixMilli
		fill := func(calls, now int64) (started int64) {
			for started < calls && l.start(at(now), true) {
				started++
			}
			return started
		}
		for i := range fill(test.calls, 0) {
			var err error
			if i < test.rejected {
				err = &RPCError{Reason: reasonOverloaded}
			} else if i > 2 {
				err = ErrClosed
			}
			l.finish(at(min(i+1, 3)*test.gap), at(0), err)
		}
		if got := fill(5000, test.at); got != test.limit || !l.start(at(test.at), false) {
			t.Errorf("%s: admitted %d calls, want %d and a retry", name, got, test.limit)
		}
	}
}
