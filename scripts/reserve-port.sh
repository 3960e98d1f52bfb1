#!/usr/bin/env bash
# Prints a loopback port that the kernel assigns to nobody else until the process PID exits. The port is bound but not
# listening, so it refuses connections until a server listens on it with SO_REUSEADDR. Needs Linux.
#
#   port=$(scripts/reserve-port.sh $$)
exec perl -MIO::Socket::INET -e '
    my $holder = IO::Socket::INET->new(LocalAddr => "127.0.0.1", Proto => "tcp", ReuseAddr => 1) or die "cannot bind: $!\n";
    print $holder->sockport, "\n";
    exit if fork // die "cannot fork: $!\n";
    close $_ for STDIN, STDOUT, STDERR;
    select undef, undef, undef, 0.1 while kill 0, $ARGV[0];
' "${1:?usage: reserve-port.sh PID}"
