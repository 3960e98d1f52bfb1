/* The lock quorum: three members, one lock and four tokens. docs/internals/quorum-protocol.md says what this covers.
 *
 * Each script is one atomic step. Once a request has sent a call, the call may run on any member, any number of times or never,
 * until it expires, and its vote may be lost. Time may pass between any two steps, which models pauses. Times are in ticks.
 *
 * search.sh sets these parameters for a search, and tests/it/lua/quorum.rs for the walks. Each is a number, except WITHOUT.
 *   ACQUIRES_A, ACQUIRES_B, RENEWALS   the requests, which start in any order; only token A renews
 *   TRANSFERS_C, TRANSFERS_D   the requests that move A's grant to the tokens C and D, once A has received it
 *   IN_TURN    1 if acquisitions and renewals start in that order, each after a grant to the token before it
 *   LEASE_A, LEASE_B, MAX_LEASE, TIMEOUT
 *   RESTARTS   how often a member loses its data, one at a time
 *   STRAYS     1 if failed renewals can keep A's lease alive on any members, indefinitely
 *   RELEASE    1 if A can be released, even by an operator while it goes on renewing
 *   UNDO       1 if an acquisition or a transfer can be rolled back, and leave reservations that it has not counted
 *   ROLL_BACK  1 if C's client can give up, and send roll_back
 *   AHEAD      how far a clock or another lock may put a proposal ahead of the marks
 *   WITHOUT    the safeguard that a control removes, or NOTHING
 *   WALKS      if defined, the number of random walks to print
 */

mtype:safeguard = {
  NOTHING, QUARANTINE, MARK, ADOPTION, CAP, COPY_EXPIRY, REPAIR_EXPIRY, BACKDATING, RESTART_CHECK, ONLY_COPIES,
  ADMISSION_CHECK, OVERTAKE_CHECK, RETRY_MARK, UNDO_MARK, SPENDING, RESTORING
};
#define HAS(name) (WITHOUT != name)

/* Votes and the states of a grant, spelled as in the scripts, and the phases of a request. */
mtype = { accepted, holding, blocked, contended, freed, NOT_FOUND, RELEASED, TAKEN_OVER, LEASE_OVER, ADOPTED, HELD, UNDONE };
mtype = { Reserving, Renewing, Committing, Repairing, Copying, Undoing, Finished };

#define A 0
#define B 1
#define C 2
#define D 3
#define RETRIED 255
#define PROPOSAL 0
#define REPAIR 1
#define COPY 2
#define ACQUIRES (ACQUIRES_A + ACQUIRES_B)
#define FIRST_TRANSFER (ACQUIRES + RENEWALS)
#define REQUESTS (FIRST_TRANSFER + TRANSFERS_C + TRANSFERS_D)
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define MINUS(a, b) ((a) > (b) -> (a) - (b) : 0)
#define COUNT(test) (test(0) + test(1) + test(2))
#define HIGHEST(field) MAX(MAX(member[0].field, member[1].field), member[2].field)
#define WHEN(condition, action) if :: condition -> action :: else fi

typedef Member {
  byte mark, is_quarantined;
  byte quarantine;  /* ends at MAX_LEASE, and counts on to show which requests began before that */
  /* The lock's record. A nonce is a request's index plus 1. */
  byte expiry, reserved_by;
  mtype state, spent[4];
  byte token, fence, nonce, lease, first_lease, is_sealed, confirmed_fence, confirmed_for;
  /* A's fence before a transfer, a bit for each transfer that was rolled back here, and whether C's roll_back has run. */
  byte source_fence, undone, has_roll_back;
  /* Per request: the vote that it has counted in this round, with the token's fence. */
  mtype counted[REQUESTS];
  byte counted_fence[REQUESTS];
  /* Per request: whether, since it began, the member has restarted, or the other token has committed or renewed. */
  byte predates[REQUESTS], overtaken[REQUESTS]
}

typedef Request {
  mtype phase;
  byte age, fence, seen_fence, first_lease, confirmed_for;
  byte validity;  /* the lease that it could still report */
  byte floor      /* the lowest fence that it may deliver, given the responses before it began */
}

/* A step concerns member m and request r. */
#define M member[m]
#define R request[r]
#define IS_RENEWAL (r >= ACQUIRES && r < FIRST_TRANSFER)
#define IS_TRANSFER (r >= FIRST_TRANSFER)
#define TOKEN TOKEN_OF(r + 1)
#if TRANSFERS_C
#define TOKEN_OF(n) (n > FIRST_TRANSFER -> C + (n > FIRST_TRANSFER + TRANSFERS_C) : n > ACQUIRES_A && n <= ACQUIRES)
#else
#define TOKEN_OF(n) (n > ACQUIRES_A && n <= ACQUIRES)
#endif
#define IS_ACTIVE(k) (request[k].phase && request[k].phase != Finished)
#define NONCE (IS_RENEWAL -> 0 : r + 1)
#define LEASE (TOKEN == B -> LEASE_B : LEASE_A)
#define REPAIR_LEASE (R.confirmed_for -> R.confirmed_for : R.first_lease)
hidden byte vote, value, lease_left, i;

/* ---- The scripts ---- */

#define IS_OWN (M.state && M.token == TOKEN)
#define IS_HOLDER (IS_OWN && M.lease)
#define IS_CONTESTED (M.reserved_by && TOKEN_OF(M.reserved_by) != TOKEN)
#define END_REASON (M.lease -> 0 : (M.state == HELD -> LEASE_OVER : RELEASED))
#define SPENT_OF(t) (M.state && M.token == t && M.state != UNDONE -> END_REASON : M.spent[t])
#define SPENT SPENT_OF(TOKEN)
#define BACKDATED(time) (HAS(BACKDATING) -> MINUS(time, R.age) : (time))

/* The shortest retention that any settings give. For B, one tick also stands for a much shorter lease. */
inline save() { M.expiry = MAX(M.expiry, (M.token == B && LEASE_B == 1 -> 0 : M.lease) + MAX_LEASE) }

inline record_activity() {
  for (i : 0 .. REQUESTS - 1) {
    WHEN(IS_ACTIVE(i) && (i < ACQUIRES || i >= FIRST_TRANSFER) && TOKEN_OF(i + 1) != M.token, M.overtaken[i] = HAS(OVERTAKE_CHECK))
  }
}

inline depend_on_grant() { WHEN(M.nonce != NONCE, M.nonce = 0) }

inline print_vote() {
  printf(" = "); printm(vote);
  printf(" %d %d %d %d %d\n", !M.is_quarantined, value, M.fence, M.lease, M.first_lease)
}

inline reserve(ahead) {
  vote = SPENT; value = 0;
  if
  :: !vote && IS_HOLDER -> depend_on_grant(); vote = (M.nonce -> accepted : holding)
  :: !vote && !IS_OWN && M.lease -> vote = blocked
  :: !vote && !M.lease -> vote = (IS_CONTESTED -> contended : accepted);
     WHEN(vote == accepted, M.reserved_by = NONCE)
  :: else
  fi;
  WHEN(vote == accepted || vote == holding, value = MAX(M.mark, ahead) + 1; save());
  printf("reserve %d %d %d %d", m, r, TOKEN, ahead); print_vote()
}

#define IS_OUTDATED (R.fence < M.fence || (R.fence == M.fence && !IS_OWN))
#define IS_UNDONE (IS_OWN && M.state == UNDONE && M.nonce == NONCE)
#define IS_TAKEN (!IS_HOLDER && (M.lease || (M.reserved_by && M.reserved_by != NONCE)))
#define IS_RIVAL (IS_HOLDER && M.fence != R.fence && M.fence > R.seen_fence)
/* A repair within the first lease is dated like the acquisition. */
#define EARLIER (R.phase == Repairing && !R.confirmed_for -> LEASE - R.first_lease : 0)
#define SPANS_ADMISSION (HAS(ADMISSION_CHECK) && M.quarantine && R.age + EARLIER > MAX_LEASE - M.quarantine)
#define IS_UNCHECKED(kind) ((M.is_quarantined || SPANS_ADMISSION) && (M.predates[r] || (kind != COPY && HAS(ONLY_COPIES))))

inline commit(kind) {
  lease_left = (R.phase == Repairing -> REPAIR_LEASE : LEASE);
  vote = SPENT; value = 0;
  WHEN(kind != PROPOSAL && vote == LEASE_OVER && !M.is_sealed, vote = 0);
  WHEN(!vote && (IS_OUTDATED || IS_UNDONE || IS_UNCHECKED(kind)), vote = contended);
  WHEN(!vote && kind == PROPOSAL && (IS_TAKEN || IS_RIVAL || M.overtaken[r]), vote = contended);
  if
  :: !vote ->
     if
     :: IS_OWN && M.state == HELD -> depend_on_grant(); M.lease = MAX(M.lease, lease_left)
     :: else ->
        WHEN(M.state == HELD && !M.lease, M.spent[M.token] = TAKEN_OVER);
        WHEN(M.state == RELEASED, M.spent[M.token] = RELEASED);
        M.state = HELD; M.token = TOKEN; M.nonce = (UNDO -> NONCE : 0); M.is_sealed = false;
        M.lease = lease_left; M.first_lease = BACKDATED(R.first_lease)
     fi;
     M.fence = R.fence; M.reserved_by = 0; vote = holding; record_activity(); save();
     WHEN(HAS(MARK), M.mark = MAX(M.mark, R.fence))
  :: else
  fi;
  printf("commit %d %d %d %d %d", m, r, TOKEN, NONCE, kind);
  printf(" %d %d %d %d %d %d", R.fence, R.seen_fence, LEASE, lease_left, LEASE - R.first_lease - EARLIER, EARLIER); print_vote()
}

inline undo() {
  WHEN(M.state == HELD && M.nonce == NONCE, M.state = UNDONE; M.lease = 0; save());
  WHEN(M.reserved_by == NONCE, M.reserved_by = 0; save());
  vote = accepted; value = 0;
  printf("undo %d %d %d", m, r, TOKEN); print_vote()
}

inline check_transfer() {
  vote = SPENT; value = 0;
  WHEN(!vote && !IS_HOLDER, vote = SPENT_OF(A); WHEN(!vote && !(M.token == A && M.lease), vote = NOT_FOUND))
}

inline reserve_transfer(ahead) {
  check_transfer();
  if
  :: !vote && IS_HOLDER -> vote = (M.nonce == NONCE -> accepted : holding)
  :: !vote && !IS_HOLDER -> vote = (IS_CONTESTED -> contended : accepted); WHEN(vote == accepted, M.reserved_by = NONCE; save())
  :: else
  fi;
  WHEN(vote == accepted || vote == holding, value = MAX(M.mark, ahead) + 1);
  printf("reserve_transfer %d %d %d %d", m, r, TOKEN, ahead); print_vote()
}

inline commit_transfer() {
  check_transfer();
  WHEN(!vote && ((HAS(UNDO_MARK) && M.undone & (1 << r)) || M.overtaken[r] || IS_RIVAL || (!IS_HOLDER && R.fence <= M.fence)),
       vote = contended);
  if
  :: !vote ->
     WHEN(!IS_HOLDER, M.source_fence = M.fence; M.spent[A] = ADOPTED; M.token = TOKEN; M.nonce = NONCE);
     WHEN(M.nonce != NONCE && HAS(RETRY_MARK), M.nonce = RETRIED);
     M.fence = R.fence; M.lease = MAX(M.lease, LEASE); M.mark = MAX(M.mark, R.fence);
     M.reserved_by = 0; vote = holding; record_activity(); save()
  :: else
  fi;
  printf("commit_transfer %d %d %d %d %d", m, r, TOKEN, R.fence, R.seen_fence); print_vote()
}

inline undo_transfer(is_client) {
  if
  :: IS_HOLDER && (is_client || M.nonce == NONCE) ->
     M.token = A; M.fence = M.source_fence; M.nonce = 0; M.source_fence = 0; M.spent[A] = 0; record_activity();
     WHEN(!HAS(RESTORING), M.state = UNDONE; M.lease = 0)
  :: else
  fi;
  if
  :: is_client -> M.has_roll_back = true; WHEN(!SPENT && HAS(SPENDING), M.spent[TOKEN] = RELEASED)
  :: else -> M.undone = M.undone | (1 << r)
  fi;
  WHEN(M.reserved_by == NONCE || (is_client && TOKEN_OF(M.reserved_by) == TOKEN), M.reserved_by = 0);
  save(); vote = accepted; value = 0;
  printf("undo_transfer %d %d %d %d", m, r, TOKEN, is_client); print_vote()
}

inline read_lease() {
  vote = (IS_HOLDER -> holding : SPENT);
  WHEN(!vote, vote = NOT_FOUND);
  value = (IS_HOLDER && M.confirmed_fence == M.fence -> M.confirmed_for : 0)
}

inline renew(duration) {
  read_lease();
  WHEN(IS_HOLDER, M.nonce = 0; M.lease = MAX(M.lease, duration); record_activity(); save());
  printf("renew %d %d %d %d", m, r, TOKEN, duration); print_vote()
}

inline confirm() {
  read_lease();
  WHEN(IS_HOLDER && M.fence == R.fence && BACKDATED(LEASE) > value, M.confirmed_fence = R.fence; M.confirmed_for = BACKDATED(LEASE));
  printf("confirm %d %d %d %d %d", m, r, TOKEN, R.fence, LEASE); print_vote()
}

/* A retry, whose vote depends on whether the member ever saw the grant, is left out. */
inline release() {
  read_lease(); value = 0;
  if
  :: vote == holding -> M.state = RELEASED; M.lease = 0; vote = freed; save()
  :: vote == LEASE_OVER -> M.is_sealed = true; save()
  :: vote == NOT_FOUND -> M.spent[TOKEN] = RELEASED; WHEN(TOKEN_OF(M.reserved_by) == TOKEN, M.reserved_by = 0); save()
  :: else
  fi;
  printf("release %d %d %d", m, r, TOKEN); print_vote()
}

inline erase_record() {
  for (i : 0 .. REQUESTS - 1) { M.overtaken[i] = false }
  for (i : A .. D) { M.spent[i] = 0 }
  M.expiry = 0; M.reserved_by = 0; M.state = 0; M.token = 0; M.fence = 0; M.nonce = 0;
  M.source_fence = 0; M.undone = 0; M.has_roll_back = false;
  M.lease = 0; M.first_lease = 0; M.is_sealed = false; M.confirmed_fence = 0; M.confirmed_for = 0
}

/* ---- The properties ---- */

/* Named so that Spin reports which one has failed. */
hidden byte leases_overlap, fence_decreases, renews_after_later_grant, two_adopters, ticket_is_lost;

#define ADOPTER_FENCE MAX(delivered[C], delivered[D])
/* The highest fence of another token. A's response may arrive after its adopter's. */
#define OTHER_FENCE (TOKEN == A -> delivered[B] : MAX(delivered[A], (TOKEN == B -> ADOPTER_FENCE : delivered[B])))
#define FLOOR MAX(delivered[TOKEN], OTHER_FENCE + 1)

/* A release can overtake a response, so the response to a released token is compared only with those before its request. */
inline deliver() {
  printf("deliver %d %d\n", r, R.fence);
  WHEN(!(TOKEN == A && is_released), valid_for[TOKEN] = MAX(valid_for[TOKEN], R.validity));
  leases_overlap = (valid_for[A] || valid_for[C] || valid_for[D]) && valid_for[B];
  assert(!leases_overlap);
  fence_decreases = R.fence < R.floor || (R.validity && valid_for[TOKEN] && R.fence <= OTHER_FENCE);
  assert(!fence_decreases);
  delivered[TOKEN] = MAX(delivered[TOKEN], R.fence);
  two_adopters = delivered[C] && delivered[D];
  assert(!two_adopters)
}

/* Holds in every state, so it covers one more renewal than the configuration has. */
#define HOLDS_A(k) (member[k].token == A && member[k].lease)
#define WOULD_RENEW(k) (!member[k].is_quarantined && HOLDS_A(k) && (member[k].fence <= delivered[B] || ADOPTER_FENCE))
inline check_renewal() {
  renews_after_later_grant = COUNT(WOULD_RENEW) >= 2;
  assert(!renews_after_later_grant)
}

/* Where a rollback has run, the transfer does not keep the lock from A. That it stays taken is part of leases_overlap. */
#define IS_ROLLED_BACK ((M.token == C && M.has_roll_back) || (M.nonce != RETRIED && M.undone & (1 << M.nonce - 1)))
inline check_ticket() {
  for (m : 0 .. 2) {
    ticket_is_lost = M.lease && M.token >= C && IS_ROLLED_BACK;
    assert(!ticket_is_lost)
  }
}

/* ---- The server: src/store/quorum ---- */

#define DEADLINE (HAS(CAP) -> MIN(TIMEOUT, MAX_LEASE) : TIMEOUT)
#define IN_TIME (IS_ACTIVE(r) && R.age < DEADLINE)
#define COPY_IN_TIME (R.phase == Copying && !IS_TRANSFER && (R.age < LEASE || !HAS(COPY_EXPIRY)))
#define MAY_COUNT (IN_TIME && !M.is_quarantined && !M.counted[r])
#define AGREES(k) (member[k].counted[r] == accepted)
#define MISSED(k) (member[k].counted[r] == NOT_FOUND)
#define SEEN(k) member[k].counted_fence[r]
#define HELD_FENCE (SEEN(0) == SEEN(1) || SEEN(0) == SEEN(2) -> SEEN(0) : (SEEN(1) == SEEN(2) -> SEEN(1) : 0))

inline enter(next) {
  for (i : 0 .. 2) { member[i].counted[r] = 0; SEEN(i) = 0 }
  R.phase = next
}

inline begin() {
  WHEN(!R.phase, printf("begin %d\n", r); R.floor = FLOOR; R.validity = (IS_RENEWAL -> LEASE : 0));
  R.phase = (IS_RENEWAL -> Renewing : Reserving)
}

inline send_reserve(ahead) { if :: IS_TRANSFER -> reserve_transfer(ahead) :: else -> reserve(ahead) fi }

inline send_commit() { if :: IS_TRANSFER -> commit_transfer() :: else -> commit(PROPOSAL) fi }

inline send_undo() { if :: IS_TRANSFER -> undo_transfer(0) :: else -> undo() fi }

inline count_agreement() {
  M.counted[r] = accepted;
  WHEN(IS_HOLDER, SEEN(m) = M.fence; R.seen_fence = MAX(R.seen_fence, M.fence); R.first_lease = MAX(R.first_lease, M.first_lease))
}

inline count_proposal() { WHEN(value, count_agreement(); R.fence = MAX(R.fence, value)) }

inline count_commit() { WHEN(vote == holding && R.phase == Committing && MAY_COUNT && COUNT(AGREES) < 2, M.counted[r] = accepted) }

inline count_renewal() {
  if
  :: vote == holding -> count_agreement(); R.confirmed_for = value
  /* R.fence is the lowest that may be repaired. */
  :: vote == NOT_FOUND || vote == LEASE_OVER -> M.counted[r] = NOT_FOUND; R.fence = M.fence
  :: else
  fi
}

inline grant() {
  WHEN(!(TOKEN == C && has_given_up), deliver());
  enter(Copying); R.validity = 0; R.floor = 0
}

inline give_up() {
  WHEN(R.phase == Reserving, R.fence = 0);
  enter(Undoing); R.validity = 0; R.floor = 0
}

/* Acts on the votes of a majority. */
inline decide() {
  if
  :: R.phase == Reserving ->
     WHEN(HELD_FENCE, R.fence = HELD_FENCE);
     /* Only a repair reads the first lease, so otherwise it would only add states. */
     WHEN(!R.seen_fence && RENEWALS && TOKEN == A, R.first_lease = LEASE);
     R.validity = LEASE; enter(Committing)
  :: R.phase == Renewing && HELD_FENCE -> R.fence = HELD_FENCE; R.confirmed_for = 0; grant()
  :: R.phase == Renewing && !HELD_FENCE -> R.fence = R.seen_fence; R.confirmed_for = 0; enter(Committing)
  :: R.phase == Committing && IS_RENEWAL -> deliver()
  :: R.phase == Committing && !IS_RENEWAL && R.validity -> grant()
  :: else
  fi
}

/* ---- Time and restarts ---- */

#define COUNT_DOWN(timer) timer = MINUS(timer, 1)
#define IS_QUARANTINED(k) member[k].is_quarantined

/* Clears a request whose calls have expired. Only a rollback never does. */
inline finish() {
  WHEN(R.phase != Undoing, enter(Finished));
  R.age = DEADLINE; R.fence = 0; R.seen_fence = 0; R.first_lease = 0; R.confirmed_for = 0; R.validity = 0; R.floor = 0;
  for (i : 0 .. 2) { member[i].predates[r] = false; member[i].overtaken[r] = false }
}

/* `kept` has a bit for each member on which a failed renewal carries A's lease into the next tick. */
#define MAY_KEEP(k) (STRAYS && member[k].token == A && member[k].lease == 1)
inline tick() {
  for (m : 0 .. 2) { WHEN(kept & (1 << m), renew(2)) }
  for (i : A .. D) { COUNT_DOWN(valid_for[i]) }
  for (r : 0 .. REQUESTS - 1) {
    WHEN(IS_ACTIVE(r), R.age = MIN(R.age + 1, MAX(DEADLINE, MAX_LEASE)); COUNT_DOWN(R.validity));
    WHEN(IS_ACTIVE(r) && !IN_TIME && !COPY_IN_TIME && !(R.validity && COUNT(AGREES) >= 2), finish())
  }
  for (m : 0 .. 2) {
    WHEN(M.expiry == 1, printf("expire %d = 1\n", m); erase_record());
    COUNT_DOWN(M.expiry); COUNT_DOWN(M.lease); COUNT_DOWN(M.first_lease); COUNT_DOWN(M.confirmed_for); COUNT_DOWN(M.quarantine);
    WHEN(M.quarantine == 1, M.quarantine = 0);
    WHEN(!M.confirmed_for, M.confirmed_fence = 0);
    WHEN(M.reserved_by && request[M.reserved_by - 1].age >= DEADLINE, M.reserved_by = 0)
  }
  kept = 0; printf("tick\n")
}

inline restart() {
  erase_record();
  restarts++; M.mark = 0; M.is_quarantined = true; M.quarantine = (HAS(QUARANTINE) -> 2 * MAX_LEASE : 0);
  for (i : 0 .. REQUESTS - 1) { M.predates[i] = HAS(RESTART_CHECK) && IS_ACTIVE(i) }
  printf("restart %d = quarantined\n", m)
}

inline admit() {
  WHEN(HAS(ADOPTION), M.mark = HIGHEST(mark));
  M.is_quarantined = false;
  printf("admit %d %d = voting\n", m, M.mark)
}

/* ---- All interleavings ---- */

/* With equal odds for all steps, few walks would get as far as a grant. */
#ifdef WALKS
short walk;
#define IS_WALK true
#define IN_SOME_WALKS(n) (walk % n == 0)
#define RARELY(n) (steps % n == 0)
#else
#define IS_WALK false
#define IN_SOME_WALKS(n) true
#define RARELY(n) true
#endif

#define IS_DUE (IS_TRANSFER -> delivered[A] : !IN_TURN || r == 0 || delivered[TOKEN_OF(r)])
#define MAY_BEGIN (!R.phase && RARELY(9) && !M.is_quarantined && IS_DUE)
#define MAY_RESERVE (!IS_RENEWAL && (MAY_BEGIN || (R.phase == Reserving && MAY_COUNT)))
#define MAY_RENEW (IS_RENEWAL && ((MAY_BEGIN && COUNT(HOLDS_A)) || (R.phase == Renewing && MAY_COUNT)))
#define IS_ACQUIRING (!IS_RENEWAL && (R.phase == Reserving || R.phase == Committing))
#define SENT_COMMIT (R.phase == Committing || (!IS_RENEWAL && R.phase != Reserving && R.fence))
#define MAY_REPAIR (MISSED(m) && COUNT(MISSED) == 1 && COUNT(AGREES) == 1 && R.seen_fence >= R.fence && REPAIR_LEASE)
/* Any other release only makes a member refuse more, so a search leaves it out. */
#define MAY_RELEASE (IS_WALK -> delivered[A] && SPENT != RELEASED : IS_HOLDER || (M.reserved_by && !IS_CONTESTED))

inline step() {
  if
  :: d_step { MAY_RESERVE -> begin(); send_reserve(0); count_proposal() }
  :: d_step { AHEAD && MAY_RESERVE -> begin(); send_reserve(AHEAD); count_proposal() }
  /* A transfer commits despite any reservation, so a search with transfers leaves these out. */
  :: d_step { UNDO && (IS_WALK || !TRANSFERS_C) && IN_TIME && !IS_RENEWAL && RARELY(7) -> send_reserve(0) }
  :: d_step { MAY_RENEW -> begin(); renew(LEASE); count_renewal() }
  :: d_step { (m == 0 || IS_WALK) && COUNT(AGREES) >= 2 -> decide() }
  /* Losing a commit's vote is the same as never acting on it. */
  :: d_step { IN_TIME && SENT_COMMIT && (RARELY(4) || (R.phase == Committing && MAY_COUNT)) -> send_commit(); count_commit() }
  /* The server copies only to members that lack the grant. */
  :: d_step { COPY_IN_TIME && (RARELY(4) || R.age) -> commit(COPY) }
  :: d_step { COPY_IN_TIME && RENEWALS && TOKEN == A -> confirm() }
  /* The round that follows a repair is the same as another renewal. */
  :: d_step { MAY_REPAIR -> R.fence = R.seen_fence; R.validity = 0; R.floor = 0; enter(Repairing) }
  :: d_step { R.phase == Repairing && IN_TIME && (R.age < REPAIR_LEASE || !HAS(REPAIR_EXPIRY)) ->
       commit((R.confirmed_for -> REPAIR : PROPOSAL)) }
  :: d_step { UNDO && m == 0 && IN_SOME_WALKS(5) && RARELY(3) && IS_ACQUIRING -> give_up() }
  :: d_step { R.phase == Undoing && RARELY(3) -> send_undo() }
#if ROLL_BACK
  :: d_step { r == FIRST_TRANSFER && R.phase && !delivered[C] && IN_SOME_WALKS(4) && RARELY(5) -> has_given_up = true; undo_transfer(1) }
#endif
  /* These belong to no request. Request 0 supplies token A. */
  :: d_step { r == 0 && RELEASE && IN_SOME_WALKS(3) && RARELY(3) && MAY_RELEASE ->
       is_released = true; valid_for[A] = 0; release() }
  :: d_step { r == 0 && RARELY(13) && restarts < RESTARTS && !COUNT(IS_QUARANTINED) -> restart() }
  :: d_step { r == 0 && M.is_quarantined && M.quarantine <= MAX_LEASE -> admit() }
  :: r == 0 && m == 0 && (RARELY(2) || IN_SOME_WALKS(2)) ->
     if :: MAY_KEEP(0) -> kept = kept | 1 :: skip fi;
     if :: MAY_KEEP(1) -> kept = kept | 2 :: skip fi;
     if :: MAY_KEEP(2) -> kept = kept | 4 :: skip fi;
     d_step { tick() }
  :: else
  fi
}

#ifndef WALKS
/* The members are interchangeable, so sorting them leaves up to six times fewer states. */
c_code {
  typedef struct Member Member;
  void order(Member *a, Member *b) {
    if (memcmp(a, b, sizeof(Member)) > 0) { Member first = *a; *a = *b; *b = first; }
  }
}
active
#endif
proctype quorum() {
  Member member[3];
  Request request[REQUESTS];
  byte delivered[4], valid_for[4], is_released, has_given_up, restarts, kept, m, r;
  short steps;
  do
  :: atomic {
       steps < 400 ->
       select (m : 0 .. 2);
       if
       :: r = 0
       :: r = 1
       :: REQUESTS > 2 -> r = 2
       :: REQUESTS > 3 -> r = 3
       :: REQUESTS > 4 -> r = 4
       :: REQUESTS > 5 -> r = 5
       fi;
       step();
       d_step {
         check_renewal(); check_ticket(); m = 0; r = 0;
#ifdef WALKS
         steps++
#else
         c_code { Member *all = Pquorum->member; order(all, all + 1); order(all + 1, all + 2); order(all, all + 1); }
#endif
       }
     }
  :: else -> break
  od
}

#ifdef WALKS
init {
  for (walk : 1 .. WALKS) { printf("walk %d\n", walk); run quorum(); _nr_pr == 1 }
}
#endif
