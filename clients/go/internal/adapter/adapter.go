// Package adapter connects the middleware to web frameworks. The adapters are separate modules, whose versions can
// differ from the client's, so changes must be backward compatible.
package adapter

import (
	"net/http"
	"regexp"
	"runtime/debug"
)

// A Handler is the rest of a framework's chain, for one request.
type Handler struct {
	http.HandlerFunc
	Context any  // The framework's context, which the options' callbacks find under ContextKey.
	Route   bool // The mark is on one route.
	Matched bool // Routing has chosen a handler, so a redirect may follow the work.
	Failed  bool // Set by HandlerFunc if it leaves an error for outer middleware to send.
}

// ContextKey is the request context's key for [Handler.Context].
type ContextKey struct{}

var caller = regexp.MustCompile(`(?m)^(?:(\S+\.Wrap(?:Handler|H|F)\.|net/http\.\(\*ServeMux\))|github\.com/(?:labstack/echo|gin-gonic/gin)[./](?:v\d+\.)?\()`)

// InFrameworkChain reports whether the caller runs as Echo or Gin middleware, where writing nothing does not mean
// 200. Only the stack distinguishes that from a net/http handler mounted in the framework, where it does.
func InFrameworkChain() bool {
	nearest := caller.FindSubmatch(debug.Stack())
	return nearest != nil && nearest[1] == nil
}
