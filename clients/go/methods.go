package claimlock

import (
	"fmt"
	"log/slog"
	"net/http"
	"regexp"
	"slices"
	"strings"

	"github.com/claimlock/claimlock/clients/go/internal/adapter"
)

var (
	safeMethods  = []string{"GET", "HEAD", "OPTIONS", "TRACE"}
	writeMethods = []string{"POST", "PUT", "PATCH", "DELETE"}
	// misspelt matches what is not one method name, or has only the letters of a write method, or is its plural.
	misspelt = regexp.MustCompile(`[\s,/|*]|^([POST]{3,5}|[PUT]{2,4}|[PATCH]{4,6}|[DELT]{3,7})S?$`)
)

// A methodFilter is the list of methods that one layer of the middleware protects, or nil for the default.
type methodFilter []string

func newMethodFilter(methods []string) (f methodFilter) {
	for _, method := range methods {
		method = strings.ToUpper(method)
		f = append(f, method)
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

// protects reports whether the request needs a key. By default, any write that has one is protected.
func (f methodFilter) protects(r *http.Request, next http.Handler, hasKey bool) bool {
	method := strings.ToUpper(r.Method)
	if f != nil || slices.Contains(safeMethods, method) {
		return slices.Contains(f, method)
	}
	return hasKey || method == "POST" || method == "PATCH" || marksRoute(r, next)
}

// marksRoute reports whether the middleware is known to be on one route.
func marksRoute(r *http.Request, next http.Handler) bool {
	switch next := next.(type) {
	case *http.ServeMux:
		return false
	case *adapter.Handler:
		return next.Route
	}
	// Other routers set a pattern without a method even for a group's middleware.
	return strings.ContainsAny(r.Pattern, " \t")
}
