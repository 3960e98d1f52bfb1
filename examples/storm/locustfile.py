"""Storms a service with concurrent duplicates. Fails, with exit code 1, if anything was charged twice, if two copies of
a request were answered differently, or if an answer was none that a duplicate may get.

$ locust -f storm/locustfile.py --headless --users 20 --spawn-rate 20 --run-time 20s --host http://127.0.0.1:8080

`--service claims` storms claims-fastapi in place of payments-express. When it ends it reads the service's ledger. It is
for services on this machine alone.
"""

from __future__ import annotations

import ipaddress
import json
import random
import socket
import sys
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import gevent
from locust import FastHttpUser, events, task
from locust.contrib.fasthttp import FastHttpSession
from locust.env import Environment

COPIES = 5
MOST_USERS = 200
# How long a request is asked for whose copies are all told to come again.
PATIENCE = 60.0


@dataclass(frozen=True)
class Service:
    path: str
    api_key: str
    # A new request: what it is called in the ledger, and its body.
    order: Callable[[str], tuple[str, dict[str, object]]]


def charge(key: str) -> tuple[str, dict[str, object]]:
    return f"shoes/{key}", {"amount": random.randint(1, 9999), "currency": "EUR", "card": "tok_visa"}


def insurance_claim(key: str) -> tuple[str, dict[str, object]]:
    claim = {
        "payer": "acme-health",
        "claim_reference": key,
        "patient": "Ada Lovelace",
        "amount": random.randint(1, 9999),
    }
    return f"acme-health/{key}", claim


def php_charge(key: str) -> tuple[str, dict[str, object]]:
    return key, {"order": key, "amount": random.randint(1, 9999)}


SERVICES = {
    "php": Service("/v1/charges", "sk_test_shoes", php_charge),
    "payments": Service("/v1/charges", "sk_test_shoes", charge),
    "claims": Service("/claims", "key-of-st-mary", insurance_claim),
}


@dataclass
class Storm:
    """What there was, and what is wrong with it."""

    done: set[str] = field(default_factory=set)
    uncertain: set[str] = field(default_factory=set)
    copies: int = 0
    replays: int = 0
    wrong: list[str] = field(default_factory=list)


storm = Storm()


@events.init_command_line_parser.add_listener
def add_options(parser: Any) -> None:
    parser.add_argument("--service", choices=SERVICES, default="payments", help="what is stormed")
    parser.add_argument("--failing-host", help="a second gateway, which gets half of the copies and may be killed")


@events.init.add_listener
def stay_within_bounds(environment: Environment, **_: Any) -> None:
    options = environment.parsed_options
    hosts = [environment.host, options.failing_host or environment.host]
    if not all(map(is_here, hosts)) or not options.run_time or options.num_users > MOST_USERS:
        sys.exit(f"give a --host on this machine, a --run-time, and --users, {MOST_USERS} at most")


def is_here(host: str | None) -> bool:
    try:
        found = socket.getaddrinfo(urlsplit(host or "").hostname, None)
    except OSError:
        return False
    return all(ipaddress.ip_address(address[0]).is_loopback for *_, address in found)


class Client(FastHttpUser):
    """Sends each request in several copies at once, again and again, until each copy has an answer for good."""

    def on_start(self) -> None:
        self.sessions = [self.client]
        if failing_host := self.environment.parsed_options.failing_host:
            self.sessions.append(FastHttpSession(failing_host, self.environment.events.request, self))

    @task
    def send_copies(self) -> None:
        service = SERVICES[self.environment.parsed_options.service]
        key = str(uuid.uuid4())
        reference, body = service.order(key)
        answers: list[tuple[Any, ...]] = []
        end = time.monotonic() + PATIENCE
        while len(answers) < COPIES:
            if time.monotonic() > end:
                storm.wrong.append(f"no answer for good within {PATIENCE:.0f} s: {reference}")
                return
            copies = [gevent.spawn(self.send, service, key, body) for _ in range(COPIES)]
            gevent.joinall(copies)
            answers += [copy.value for copy in copies if copy.value is not None]
            if key in storm.uncertain:
                return
            gevent.sleep(0.05)  # Sooner than they are told: it is a storm.
        storm.done.add(reference)
        if len(set(answers)) > 1:
            storm.wrong.append(f"answered in {len(set(answers))} different ways: {reference}")

    def send(self, service: Service, key: str, body: dict[str, object]) -> tuple[Any, ...] | None:
        """What must be the same for each copy; None for an answer that says to come again."""
        # As behind a load balancer, both gateways get the same Host.
        host = urlsplit(self.environment.host).netloc
        headers = {"Host": host, "Authorization": f"Bearer {service.api_key}", "Idempotency-Key": key}
        session = random.choice(self.sessions)
        with session.post(service.path, json=body, headers=headers, catch_response=True) as response:
            storm.copies += 1
            if 200 <= response.status_code < 300:
                storm.replays += response.headers.get("Idempotency-Replayed") == "true"
                return response.status_code, response.headers.get("Location"), response.content
            if response.status_code == 409 and "Retry-After" in response.headers:
                response.success()
            elif not response.status_code and session is not self.client:
                response.success()  # The failing host is down.
            elif len(self.sessions) > 1 and response.status_code == 409 and b"/uncertain" in response.content:
                storm.uncertain.add(key)
                response.success()
            else:
                response.failure(f"{response.status_code} is no answer to a duplicate")
            return None


@events.quitting.add_listener
def look_into_the_ledger(environment: Environment, **_: Any) -> None:
    service = SERVICES[environment.parsed_options.service]
    request = Request(f"{environment.host}/ledger", headers={"Authorization": f"Bearer {service.api_key}"})
    with urlopen(request) as response:
        ledger = {counts["reference"]: counts for counts in json.load(response)}

    twice = [counts for counts in ledger.values() if counts["charged"] > 1]
    wrong = [f"charged twice: {counts}" for counts in twice]
    wrong += [f"done twice: {counts}" for counts in ledger.values() if counts["asked"] > 1 and counts not in twice]
    wrong += [f"not charged: {reference}" for reference in storm.done if reference not in ledger]
    if not storm.replays:
        wrong.append("nothing was replayed")
    wrong += storm.wrong

    for line in wrong[:10]:
        print(line)
    print(
        f"storm: {len(storm.done)} requests in {storm.copies} copies, {storm.replays} replayed, "
        f"{len(storm.uncertain)} uncertain; "
        f"{len(twice)} charged twice, {len(wrong)} wrong in all"
    )
    if wrong:
        environment.process_exit_code = 1
