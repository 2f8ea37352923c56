#!/bin/sh
# An example hook as a shell script, to copy and adapt. It needs jq to read the JSON on standard input.
#
#     smtp-hook: exec:///usr/local/lib/mtaq/exec_hook.sh
#
# $1 is the hook point. Exit status 0 accepts, 77 rejects and 99 drops; any other status defers.

set -eu

case "$1" in
sender)
    if [ "$(jq -r '.client.helo')" = spam.example ]; then
        echo '{"text": "not from there"}'
        exit 77
    fi
    ;;
recipient)
    if jq -e '.recipient | endswith("@moved.example")' >/dev/null; then
        echo '{"code": 551, "status": "5.1.6", "text": "moved, ask the postmaster"}'
        exit 77
    fi
    ;;
message)
    # Print the message with an additional tag.
    jq -c '.tags += ["seen by a shell script"]'
    ;;
esac
