package claimlock

import (
	"cmp"
	"fmt"
	"net"
	"net/url"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
)

var defaultHolder = func() string {
	host, _ := os.Hostname()
	host = strings.ToValidUTF8(host[:min(len(host), 240)], "") // A holder has at most 255 bytes.
	return fmt.Sprintf("%s pid %d", cmp.Or(host, "unknown"), os.Getpid())
}()

// EmptyTenant, as [Config.Tenant], deliberately sends no tenant, whatever CLAIMLOCK_TENANT is. The server then uses
// the credential's tenant.
const EmptyTenant = "(empty)"

// Config holds the connection settings. Every field is optional.
type Config struct {
	// Endpoint is http://host:port, or https://host:port for TLS, or a comma-separated list of such URLs with the
	// same scheme. The default is http://127.0.0.1:7420.
	Endpoint string
	// Tenant owns the keys and locks. The default is the credential's tenant; see [EmptyTenant].
	Tenant string
	// Credential is a bearer token.
	Credential string
	// CredentialFile contains the bearer token. Like the other files, it is reloaded when it changes.
	CredentialFile string
	// CAFile contains the PEM certificates to trust instead of the system's.
	CAFile string
	// ClientCertFile and ClientKeyFile contain the PEM certificate and key for mutual TLS.
	ClientCertFile, ClientKeyFile string
	// Insecure allows a credential or TLS files with an http:// endpoint that is not loopback, for example in a mesh
	// that encrypts the traffic. So does CLAIMLOCK_INSECURE=true, also with [New].
	Insecure bool
	// CallTimeout limits each call, including its retries but not its wait. The default is 10 s.
	CallTimeout time.Duration
	// DialOptions are applied after the client's own, for example to add an OpenTelemetry stats handler.
	DialOptions []grpc.DialOption
	// DisableLoadShedding turns off the concurrency limit and retry budget that apply while the server is overloaded.
	DisableLoadShedding bool
}

// FromEnv is like [New], but reads the fields that are not set from the CLAIMLOCK_* environment variables.
func FromEnv(config Config) (*Client, error) {
	variables := map[string]*string{
		"CLAIMLOCK_ENDPOINT":         &config.Endpoint,
		"CLAIMLOCK_TENANT":           &config.Tenant,
		"CLAIMLOCK_CA_FILE":          &config.CAFile,
		"CLAIMLOCK_CLIENT_CERT_FILE": &config.ClientCertFile,
		"CLAIMLOCK_CLIENT_KEY_FILE":  &config.ClientKeyFile,
	}
	for name, field := range variables {
		*field = cmp.Or(*field, os.Getenv(name))
	}
	if _, isSet := os.LookupEnv("CLAIMLOCK_TENANT"); isSet {
		config.Tenant = cmp.Or(config.Tenant, EmptyTenant)
	}
	if config.Credential == "" && config.CredentialFile == "" {
		config.Credential = os.Getenv("CLAIMLOCK_CREDENTIAL")
		config.CredentialFile = os.Getenv("CLAIMLOCK_CREDENTIAL_FILE")
	}
	if text := os.Getenv("CLAIMLOCK_CALL_TIMEOUT"); text != "" && config.CallTimeout == 0 {
		unit := ""
		if strings.Trim(text, "0123456789.") == "" {
			unit = "s"
		}
		timeout, err := time.ParseDuration(text + unit)
		if err != nil || timeout <= 0 {
			return nil, fmt.Errorf("claimlock: invalid CLAIMLOCK_CALL_TIMEOUT %q; expected seconds (2.5) or a duration (500ms)", text)
		}
		config.CallTimeout = timeout
	}
	return New(config)
}

// checkTenant refuses to ignore CLAIMLOCK_TENANT: processes that read it would have other keys and locks.
func (c Config) checkTenant() error {
	if tenant := os.Getenv("CLAIMLOCK_TENANT"); tenant != "" && c.Tenant == "" {
		return fmt.Errorf("CLAIMLOCK_TENANT is set, but New does not read it; add `Tenant: claimlock.EmptyTenant` to keep the "+
			"existing keys and locks, or `Tenant: %q` to move to that tenant", tenant)
	}
	return nil
}

// ignoredVariables returns the end of an error message, which names the security variables that c leaves unused.
func (c Config) ignoredVariables() string {
	var ignored []string
	for _, variable := range []struct{ name, setting string }{
		{"CLAIMLOCK_CREDENTIAL", c.Credential + c.CredentialFile},
		{"CLAIMLOCK_CREDENTIAL_FILE", c.Credential + c.CredentialFile},
		{"CLAIMLOCK_CA_FILE", c.CAFile},
		{"CLAIMLOCK_CLIENT_CERT_FILE", c.ClientCertFile},
		{"CLAIMLOCK_CLIENT_KEY_FILE", c.ClientKeyFile},
	} {
		if variable.setting == "" && os.Getenv(variable.name) != "" {
			ignored = append(ignored, variable.name)
		}
	}
	if ignored == nil {
		return ""
	}
	return fmt.Sprintf(" (New ignored %s; FromEnv reads the environment)", strings.Join(ignored, ", "))
}

// checkPlaintext refuses an http:// host to which a credential would be exposed, or for which TLS files would be ignored.
func (c Config) checkPlaintext(host string) error {
	address := net.ParseIP(host)
	isLocal := address.IsLoopback() || address.IsUnspecified() || strings.EqualFold(host, "localhost")
	if isLocal || c.Insecure || c.Credential+c.CredentialFile+c.CAFile+c.ClientCertFile+c.ClientKeyFile == "" {
		return nil
	}
	switch text := os.Getenv("CLAIMLOCK_INSECURE"); strings.ToLower(text) {
	case "true", "1", "yes", "on":
		return nil
	case "", "false", "0", "no", "off":
		return fmt.Errorf("a credential or TLS file is set, but http://%s is not encrypted and not a loopback address; use https://, "+
			"or add `Insecure: true` (CLAIMLOCK_INSECURE=true) if the network protects the traffic", host)
	default:
		return fmt.Errorf("invalid CLAIMLOCK_INSECURE %q; expected true or false", text)
	}
}

// parseEndpoints returns a gRPC target for each URL in the list, and whether they use TLS.
func (c Config) parseEndpoints() (targets []string, secure bool, err error) {
	list := cmp.Or(c.Endpoint, "http://127.0.0.1:7420")
	defaultPorts := map[string]string{"http": "80", "https": "443"}
	for i, text := range strings.Split(strings.TrimSuffix(strings.TrimSpace(list), ","), ",") {
		u, err := url.Parse(strings.TrimSpace(text))
		if err != nil || defaultPorts[u.Scheme] == "" || u.Hostname() == "" || u.User != nil || u.RequestURI() != "/" {
			return nil, false, fmt.Errorf("invalid endpoint %q; expected a URL such as http://127.0.0.1:7420", redacted(text, list))
		}
		if i > 0 && secure != (u.Scheme == "https") {
			return nil, false, fmt.Errorf("endpoints must all use the same scheme, got %q", redacted(list, list))
		}
		if secure = u.Scheme == "https"; !secure {
			if err := c.checkPlaintext(u.Hostname()); err != nil {
				return nil, false, err
			}
		}
		targets = append(targets, "dns:///"+net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), defaultPorts[u.Scheme])))
	}
	return targets, secure, nil
}

// redacted returns part of an endpoint list, or only what follows its last "@", since a password may contain a comma.
func redacted(part, list string) string {
	if _, rest, found := strings.CutLast(list, "@"); found {
		return "***@" + rest
	}
	return part
}
