package claimlock

import (
	"crypto/sha256"
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"
)

const maxResourceLength = 255

// resourceOf returns the name that the server knows a lock by. It hashes text that is too long or not ASCII, and leaves
// an invalid name unchanged, so that the call fails.
func resourceOf(name string) string {
	fits := len(name) <= maxResourceLength && !strings.ContainsFunc(name, func(r rune) bool { return r > unicode.MaxASCII })
	if fits || !utf8.ValidString(name) || strings.ContainsFunc(name, unicode.IsControl) {
		return name
	}
	return fmt.Sprintf("utf8-sha256:%x", sha256.Sum256([]byte(name)))
}
