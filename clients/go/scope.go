package claimlock

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"regexp"
	"strings"
)

const hashedScope = "utf8-sha256:"

// placeholder matches a missing user or a whole user object that was converted to a string.
var placeholder = regexp.MustCompile(`^(None|null|undefined|NaN|<nil>|AnonymousUser)$|\[object [^\[\]]+\]|<[^<]* at 0x[0-9a-fA-F]+>|%!\w\(|^&\{|\b0x[0-9a-f]{9,12}\b`)

// scopeOf converts a user ID to a scope. It rejects values that different users could share.
func scopeOf(user string) (string, error) {
	if strings.TrimSpace(user) == "" || placeholder.MatchString(user) {
		return "", fmt.Errorf("claimlock: Scope returned %q, which does not identify a user; authenticate first", user)
	}
	if !isPrintableASCII(user) || strings.HasPrefix(user, hashedScope) {
		return fmt.Sprintf("%s%x", hashedScope, sha256.Sum256([]byte(user))), nil
	}
	return user, nil
}

// checkRequired validates the options for which no default is safe.
func checkRequired(hasScope, shared bool, policy Policy) error {
	if hasScope == shared {
		return errors.New("claimlock: set exactly one of Scope (keys belong to a user) and Shared (all callers share them)")
	}
	if !policy.isValid() {
		return errors.New("claimlock: set OnLeaseOver to TakeOver (after a crash, a retry runs again) or MarkUncertain (an operator decides)")
	}
	return nil
}

type claimKey struct{}

// ClaimFrom returns the claim of an HTTP request or gRPC call, or nil if it runs without one. The middleware or
// interceptor completes or abandons it; the handler must not.
func ClaimFrom(ctx context.Context) *Claim {
	claim, _ := ctx.Value(claimKey{}).(*Claim)
	return claim
}
