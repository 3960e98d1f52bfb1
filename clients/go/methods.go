package claimlock

import (
	"fmt"
	"log/slog"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/claimlock/claimlock/clients/go/internal/adapter"
)

var (
	safeMethods  = []string{"GET", "HEAD", "OPTIONS", "TRACE"}
	writeMethods = []string{"POST", "PUT", "PATCH", "DELETE"}
	// misspelt matches what is not one method name, or has only the letters of a write method, or is its plural.
	misspelt = regexp.MustCompile(`[\s,/|*]|^([POST]{3,5}|[PUT]{2,4}|[PATCH]{4,6}|[DELT]{3,7})S?$`)
	// subtree matches a pattern under which a router can be mounted.
	subtree = regexp.MustCompile(`(^|/|\*|\.\.\.\})$`)
)

// A methodFilter selects the requests that one layer of the middleware protects.
type methodFilter struct {
	listed []string
	warned atomic.Bool
}

func newMethodFilter(methods []string) *methodFilter {
	f := &methodFilter{}
	for _, method := range methods {
		method = strings.ToUpper(method)
		f.listed = append(f.listed, method)
		switch {
		case slices.Contains(writeMethods, method), slices.Contains(safeMethods, method):
		case misspelt.MatchString(method) && method != "STOP":
			panic(fmt.Errorf("claimlock: %q in Methods is not an HTTP method; use constants such as http.MethodPost", method))
		default:
			slog.Warn("claimlock: Methods has a nonstandard HTTP method; check its spelling", "method", method)
		}
	}
	return f
}

// protects also warns once if a layer that may be on one route ignores the key of a write.
func (f *methodFilter) protects(w http.ResponseWriter, r *http.Request, next http.Handler, hasKey bool) bool {
	method := strings.ToUpper(r.Method)
	if f.listed != nil || slices.Contains(safeMethods, method) {
		return slices.Contains(f.listed, method)
	}
	protected := method == "POST" || method == "PATCH"
	switch next := next.(type) {
	case *http.ServeMux:
		return protected
	case *adapter.Handler:
		protected = protected || next.Route
	default: // Other routers set a pattern without a method even for a group's middleware, so that does not require a key.
		protected = protected || strings.ContainsAny(r.Pattern, " \t") || hasKey && !subtree.MatchString(r.Pattern) && !adapter.InFrameworkChain(w)
	}
	if !protected && hasKey && ClaimFrom(r.Context()) == nil && !f.warned.Swap(true) {
		slog.WarnContext(r.Context(), "claimlock: idempotency key ignored unless the route has its own mark; set Methods to choose", "method", method)
	}
	return protected
}
