package adapter

import (
	"context"
	"reflect"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
)

// packageLevel matches the name of a function that is neither a literal nor a method.
var packageLevel = regexp.MustCompile(`(^|/)[^./]+\.[\pL\pN_]+$`)

func functionName(function any) string {
	return runtime.FuncForPC(reflect.ValueOf(function).Pointer()).Name()
}

// IsHandlerBody reports whether a handler function is the application's own code. Only a package-level function is
// known to be: middleware returns a function literal, and routers and generated code pass method values.
func IsHandlerBody(handler any) bool {
	name := functionName(handler)
	return packageLevel.MatchString(name) && !strings.HasPrefix(name, "reflect.")
}

// InHandlerBody reports whether the caller was called from handler, for which [IsHandlerBody] is true.
func InHandlerBody(handler any) bool {
	name := functionName(handler)
	return IsHandlerBody(handler) && slices.ContainsFunc(callers(), func(f frame) bool { return f.function == name })
}

type bodyKey struct{}

// WatchBody returns a request context with which [MarkBodyStarted] sets started.
func WatchBody(ctx context.Context, started *atomic.Bool) context.Context {
	return context.WithValue(ctx, bodyKey{}, started)
}

// MarkBodyStarted reports to the layer that has claimed the request, if any, that the handler's body has started.
func MarkBodyStarted(ctx context.Context) {
	if started, ok := ctx.Value(bodyKey{}).(*atomic.Bool); ok {
		started.Store(true)
	}
}
