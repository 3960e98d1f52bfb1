package claimlock

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestFileEncodings(t *testing.T) {
	file := filepath.Join(t.TempDir(), "file")
	for _, test := range []struct{ saved, cause string }{
		{saved: "ab\n"},
		{saved: "\ufeffab\r\n\r\n"},
		{saved: "\xff\xfea\x00b\x00\r\x00\n\x00"},
		{saved: "\xfe\xff\x00a\x00b"},
		{"caf\xe9", "not UTF-8"},
		{"\ufeffcaf\xe9", "not UTF-8"},
		{"\xff\xfea\x00b", "not UTF-8"},
		{"a\n\ufeffb", "byte order mark after its start"},
		{"\ufeff\r\n", "empty"},
	} {
		if err := os.WriteFile(file, []byte(test.saved), 0o600); err != nil {
			t.Fatal(err)
		}
		text, err := readOptional(file)
		if test.cause == "" && (err != nil || text != "ab") {
			t.Errorf("%q: got %q and the error %v", test.saved, text, err)
		}
		if test.cause != "" && (err == nil || !strings.Contains(err.Error(), test.cause)) {
			t.Errorf("%q: got %v, want an error that mentions %s", test.saved, err, test.cause)
		}
	}
}
