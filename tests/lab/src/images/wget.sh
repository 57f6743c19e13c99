#!/bin/sh
# A wget wrapper that also accepts an IPv6 address without brackets, as BusyBox's wget does.
for word; do
    shift
    case $word in
    *[!0-9a-f:]*) ;;
    *::*) word="http://[$word]" ;;
    esac
    set -- "$@" "$word"
done
exec /usr/bin/wget "$@"
