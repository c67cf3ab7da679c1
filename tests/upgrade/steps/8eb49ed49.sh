# shellcheck shell=bash
# The changelog's steps for a program written for 8eb49ed49. The examples in its book need none.
#
# If you break such a program, describe the step under "Upgrading" in CHANGELOG.md, and add the same edit here.
# This script runs in a copy of the release's README.md, docs and project templates. c044f262f.sh has examples.
