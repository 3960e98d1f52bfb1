package claimlock

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
	"github.com/claimlock/claimlock/clients/go/internal/jsonvalue"
)

// A Policy decides what happens to a claim whose work may or may not have taken effect: its lease expired, as after
// a crash, or the work failed without calling [Claim.SetNoEffect].
type Policy int32

const (
	// TakeOver lets a retry run the work again, with [Claim.TakenOver] set.
	TakeOver = Policy(pb.LeaseOverPolicy_LEASE_OVER_POLICY_TAKE_OVER)
	// MarkUncertain rejects retries with [ErrUncertain] until an operator resolves the claim.
	MarkUncertain = Policy(pb.LeaseOverPolicy_LEASE_OVER_POLICY_MARK_UNCERTAIN)
)

func (p Policy) isValid() bool { return p == TakeOver || p == MarkUncertain }

// A Response is a result that is replayed byte for byte: an HTTP response, or any bytes with status 0. Headers with
// credentials, such as Set-Cookie and Authorization, are neither stored nor replayed.
type Response = pb.StoredResponse

// A Request identifies one piece of idempotent work. Key and OnLeaseOver are required.
type Request struct {
	// Key is the idempotency key: 1 to 255 printable ASCII characters.
	Key string
	// Scope is the key's namespace, typically the ID of the user or merchant who sent it. If it is empty, all
	// callers share the key. A formatted nil or struct pointer, such as "<nil>", is refused.
	Scope string
	// Operation names the work. Reusing the key with another operation or content is [ErrMismatch].
	Operation string

	// JSON is the request's content, encoded with encoding/json. Member order and whitespace do not matter. A field that
	// the encoding would drop, such as an unexported one, is refused at any depth, unless it is tagged `json:"-"`.
	// Set at most one of JSON, Body and Fingerprint.
	JSON any
	// Body is the content as raw bytes.
	Body []byte
	// Fingerprint is a digest of the content, 1 to 64 bytes.
	Fingerprint []byte

	// OnLeaseOver is [TakeOver] or [MarkUncertain].
	OnLeaseOver Policy
	// Wait is how long to wait for another caller's attempt before returning [ErrInFlight].
	Wait time.Duration
	// Lease is how long the claim stays held without a renewal. The default is 30 s.
	Lease time.Duration
	// Retention is how long the key is kept. The default is 24 h.
	Retention time.Duration
	// ResponseRetention is a shorter retention for the result, for example if it contains personal data.
	ResponseRetention time.Duration
	// Holder is a human-readable name for the caller, by default "<hostname> pid <pid>".
	Holder string
	// Token identifies the execution. Leave it empty unless you retry a failed call yourself: callers that share a
	// token all get the claim.
	Token string
}

func (r Request) message(tenant string) (*pb.ClaimRequest, error) {
	message := &pb.ClaimRequest{
		Tenant:      tenant,
		Scope:       r.Scope,
		Key:         r.Key,
		Operation:   r.Operation,
		ClaimToken:  cmp.Or(r.Token, rand.Text()),
		Holder:      cmp.Or(r.Holder, defaultHolder),
		Lease:       optionalDuration(r.Lease),
		Retention:   optionalDuration(r.Retention),
		OnLeaseOver: pb.LeaseOverPolicy(r.OnLeaseOver),
	}
	switch {
	case !r.OnLeaseOver.isValid():
		return nil, errNoPolicy
	case placeholder.MatchString(r.Scope):
		return nil, fmt.Errorf("%w: the Scope %q does not identify a user; pass the user's ID, or omit Scope to share the key", ErrUsage, r.Scope)
	case r.ResponseRetention < 0: // The server would reject it only after the work.
		return nil, errors.New("claimlock: negative ResponseRetention")
	case r.JSON != nil && (r.Body != nil || r.Fingerprint != nil), r.Body != nil && r.Fingerprint != nil:
		return nil, errors.New("claimlock: set at most one of JSON, Body and Fingerprint")
	case r.Body != nil:
		message.Request = &pb.ClaimRequest_Body{Body: r.Body}
	case r.Fingerprint != nil:
		message.Request = &pb.ClaimRequest_Fingerprint{Fingerprint: r.Fingerprint}
	case r.JSON != nil:
		// Raw text is sent unchanged, because the server hashes invalid JSON as bytes.
		text, isRaw := r.JSON.(json.RawMessage)
		if !isRaw {
			var err error
			if text, err = jsonvalue.MarshalRequest(r.JSON); err != nil {
				return nil, fmt.Errorf("%w: encoding the request: %w", ErrUsage, err)
			}
		}
		message.Request = &pb.ClaimRequest_JsonBody{JsonBody: text}
	}
	return message, nil
}
