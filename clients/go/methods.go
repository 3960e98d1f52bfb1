package claimlock

import (
	"context"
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

// protectedKey holds an *atomic.Bool, which an inner layer sets if it protects a request that an outer one skipped.
type protectedKey struct{}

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

func (f *methodFilter) protects(r *http.Request, next http.Handler, hasKey bool) bool {
	method := strings.ToUpper(r.Method)
	protected := slices.Contains(f.listed, method)
	if f.listed == nil && !slices.Contains(safeMethods, method) {
		protected = method == "POST" || method == "PATCH" || marksRoute(r, next, hasKey)
	}
	if outer, ok := r.Context().Value(protectedKey{}).(*atomic.Bool); ok && protected {
		outer.Store(true)
	}
	return protected
}

func marksRoute(r *http.Request, next http.Handler, hasKey bool) bool {
	switch next := next.(type) {
	case *adapter.Handler:
		return next.Route
	case *http.ServeMux:
		return false
	}
	// Other routers set a pattern without a method even for a group's middleware, so that does not require a key.
	return strings.ContainsAny(r.Pattern, " \t") || hasKey && !subtree.MatchString(r.Pattern) && !adapter.InFrameworkChain()
}

// skip serves a request unprotected, and warns once if the default methods cause a write's key to be ignored.
func (f *methodFilter) skip(w http.ResponseWriter, r *http.Request, next http.Handler, hasKey bool) {
	if !hasKey || f.listed != nil || f.warned.Load() || slices.Contains(safeMethods, r.Method) || r.Context().Value(protectedKey{}) != nil {
		next.ServeHTTP(w, r)
		return
	}
	var protected atomic.Bool
	inner := r.WithContext(context.WithValue(r.Context(), protectedKey{}, &protected))
	serveCopy(next, w, inner)
	r.Pattern = inner.Pattern // ServeMux sets it in place, and outer middleware reads it for metrics.
	if !protected.Load() && ClaimFrom(r.Context()) == nil && !f.warned.Swap(true) {
		slog.WarnContext(r.Context(), "claimlock: idempotency key ignored; add the method to Methods, or mark its route", "method", r.Method)
	}
}
