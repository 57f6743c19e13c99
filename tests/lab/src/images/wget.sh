#!/bin/sh
# wget that takes a bare IPv6 address, too, as busybox' own does.
for word; do
    shift
    case $word in
    *[!0-9a-f:]*) ;;
    *::*) word="http://[$word]" ;;
    esac
    set -- "$@" "$word"
done
exec /usr/bin/wget "$@"
