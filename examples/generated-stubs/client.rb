# frozen_string_literal: true

# Calls Claimlock through generated stubs only. docs/getting-started/generated-stubs.md generates them.

require 'securerandom'
require 'claimlock/v1/coordination_services_pb'

PB = Claimlock::V1
OPTIONS = {
  'grpc.service_config' => File.read(File.join(__dir__, 'service_config.json')),
  'grpc.keepalive_time_ms' => 2000,
  'grpc.keepalive_timeout_ms' => 2500,
  'grpc.http2.ping_timeout_ms' => 2500,
  'grpc.http2.max_pings_without_data' => 0,
  'grpc.min_reconnect_backoff_ms' => 1000, # Despite its name, this is the connect timeout.
  'grpc.initial_reconnect_backoff_ms' => 100,
  'grpc.max_reconnect_backoff_ms' => 1000,
  'grpc.dns_min_time_between_resolutions_ms' => 1000
}.freeze
LEASE = Integer(ENV.fetch('LEASE', '30')) # The lock's. All durations are in seconds.
TIMEOUT = 2 # For one attempt, so that several fit into a lease.
RETRYABLE = [GRPC::Unavailable, GRPC::DeadlineExceeded, GRPC::ResourceExhausted, GRPC::Cancelled, GRPC::Internal,
             GRPC::Unknown].freeze
METADATA = { 'traceparent' => ENV.fetch('TRACEPARENT', '') }.reject { |_, value| value.empty? }.freeze
RESUMABLE = METADATA.merge('claimlock-resumable' => 'true').freeze # The server ends a long call before a proxy would.

# The claim or lock was not granted, or was lost.
class NotHeld < StandardError; end

#: () -> Float
def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)

#: (Google::Protobuf::Duration?) -> Float
def seconds(duration) = duration ? duration.seconds + (duration.nanos / 1e9) : 0.0

# Retries the same request, and so the same token. Returns the response and when its request was sent.
#: (PB::CoordinationService::Stub, Symbol, untyped, ?within: Numeric, ?waits: bool) -> [untyped, Float]
def call(stub, rpc, request, within: 30, waits: false)
  give_up = now + within
  begin
    sent = now
    timeout, metadata = waits ? [give_up - sent, RESUMABLE] : [TIMEOUT, METADATA]
    [stub.public_send(rpc, request, deadline: Time.now + timeout, metadata:), sent]
  rescue *RETRYABLE => e
    pushback = e.metadata['grpc-retry-pushback-ms'].to_i / 1000.0 # Negative: do not retry.
    delay = [pushback, rand(0.1..0.3)].max
    raise if pushback.negative? || now + delay > give_up

    sleep delay
    retry
  end
end

# Frees a claim or lock. If that fails, its lease expires.
#: (PB::CoordinationService::Stub, Symbol, untyped) -> void
def clean_up(stub, rpc, request)
  call(stub, rpc, request)
rescue GRPC::BadStatus
  nil
end

# Returns the expected outcome. Any other, including one that these stubs do not know, is a refusal.
#: (untyped, Symbol) -> untyped
def expect(response, outcome)
  response.public_send(outcome) or raise NotHeld, "expected #{outcome}, got #{response.outcome}"
end

# Runs the block and stores its result, or returns the result of an earlier run.
#: (PB::CoordinationService::Stub, String, String) { () -> String } -> String
def once(stub, key, body)
  claim = { key:, claim_token: SecureRandom.hex(16) }
  lease = { seconds: 120 } # Not renewed, so it must cover the work and the retries.
  policy = :LEASE_OVER_POLICY_MARK_UNCERTAIN # After a crash, block the key instead of repeating the work.
  effect = :ABANDON_EFFECT_NONE
  begin
    response, = call(stub, :claim, PB::ClaimRequest.new(**claim, body: body.b, lease:, on_lease_over: policy))
    return response.replay.response.body if response.replay&.response

    receipt = expect(response, :claimed).receipt # Lets Complete succeed even if Redis loses the claim.
    effect = :ABANDON_EFFECT_UNKNOWN
    result = PB::StoredResponse.new(body: yield.b)
  rescue StandardError, SignalException # Also if Claim failed: the key may have been granted, and every response lost.
    clean_up(stub, :abandon, PB::AbandonRequest.new(**claim, effect:))
    raise
  end
  response, = call(stub, :complete, PB::CompleteRequest.new(**claim, receipt:, response: result), within: 600)
  expect(response, :completed)
  result.body
end

# Tracks a lease on the local clock, so that work stops even if the server is unreachable.
class Lock
  attr_reader :fencing_token #: Integer?

  # Waits for a lock, and holds it during the block. Each use has its own token.
  #: (PB::CoordinationService::Stub, String, wait: Integer) { (Lock) -> void } -> void
  def self.hold(stub, resource, wait:, &work) = new(stub, resource).send(:hold, wait, &work)
  private_class_method :new

  #: (PB::CoordinationService::Stub, String) -> void
  def initialize(stub, resource)
    @stub = stub
    @name = { resource:, lock_token: SecureRandom.hex(16) }
    @expiry = 0.0
  end

  #: () -> void
  def renew
    response, sent = call(@stub, :renew_lock, PB::RenewLockRequest.new(**@name), within: LEASE)
    @loss = "lost the lock: #{response.lost.detail}" if response.lost
    raise NotHeld, @loss if @loss

    record(sent, expect(response, :renewed))
  rescue GRPC::BadStatus => e
    raise NotHeld, "lost the lock: cannot renew it: #{e.details}"
  end

  # Call this before each step. It returns only with half of the lease left, so a step may take that long.
  #: () -> void
  def check
    raise NotHeld, @loss if @loss

    renew while @expiry - now < LEASE / 2.0
  end

  # Renews over a stream until the lock ends. If the stream stops responding, `check` renews instead.
  #: () -> void
  def keep_alive
    until @ended
      stream_renewals
      sleep rand(0.1..0.3) # Leases outlive a stream that breaks or is draining.
    end
  end

  private

  #: (Integer) { (Lock) -> void } -> void
  def hold(wait)
    request = PB::AcquireLockRequest.new(**@name, lease: { seconds: LEASE }, wait: { seconds: wait })
    response, sent = call(@stub, :acquire_lock, request, within: wait + TIMEOUT, waits: true)
    acquired = expect(response, :acquired)
    record(sent + seconds(acquired.waited), acquired)
    check # `waited` omits the attempts that gRPC retried, so little may seem to be left.
    yield self
    renew # Proves that the lock was held to the end.
  ensure
    @ended = true
    # A failed AcquireLock may have been granted too. Releasing an expired lock would end its `lock_delay`.
    clean_up(@stub, :release_lock, PB::ReleaseLockRequest.new(**@name)) if !@fencing_token || now < @expiry
  end

  #: (Float, PB::LockAcquired | PB::Renewed) -> void
  def record(start, grant)
    @fencing_token = grant.fencing_token
    @expiry = [@expiry, start + seconds(grant.lease_left)].max
  end

  #: () -> void
  def stream_renewals
    requests = Enumerator.new do |stream|
      until @ended
        # The response repeats the ID, so the ID can be the time of sending.
        stream << PB::KeepAliveRequest.new(request_id: (now * 1e6).to_i, lease_ref: { lock: @name })
        sleep LEASE / 3.0
      end
    end
    @stub.keep_alive(requests, metadata: RESUMABLE) do |response|
      record(response.request_id / 1e6, response.renewed) if response.renewed
      next unless response.lost

      @loss = "lost the lock: #{response.lost.detail}"
      @ended = true
    end
  rescue GRPC::BadStatus
    nil
  end
end

#: () -> String
def charge
  puts 'charging a card'
  'paid'
end

#: () -> void
def main
  target = ENV.fetch('CLAIMLOCK_ENDPOINT', '127.0.0.1:7420').delete_prefix('http://')
  report = ENV.fetch('REPORT', 'report')
  streams = ENV.fetch('KEEP_ALIVE', nil) == '1'
  # The authority would default to the list of addresses, which HTTP/2 does not allow.
  authority = target.start_with?('ipv4:', 'ipv6:') ? { 'grpc.default_authority' => 'claimlock' } : {}
  stub = PB::CoordinationService::Stub.new(target, :this_channel_is_insecure, channel_args: OPTIONS.merge(authority))
  Lock.hold(stub, report, wait: 60) do |lock|
    puts "acquired the lock with fencing token #{lock.fencing_token}"
    Thread.new { lock.keep_alive } if streams
    1.upto(Integer(ENV.fetch('PAGES', '3'))) do |page|
      lock.renew unless streams
      lock.check
      once(stub, "#{report}-order-#{page}", '4200 cents') { charge }
      lock.check # The retries of `once` can outlast the lease.
      puts "writing page #{page}"
      sleep 0.5
    end
  end
  puts 'released the lock'
rescue NotHeld => e
  abort e.message
end

$stdout.sync = true
main if $PROGRAM_NAME == __FILE__
