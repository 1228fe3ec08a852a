#!/usr/bin/env bash
# Print README.md with its relative links made absolute, because a package index has no files for them to lead to.
#
#   scripts/absolute_links.sh REPOSITORY_URL TAG
set -euo pipefail
repository=${1:?pass the address of the repository on GitHub}
tag=${2:?pass the tag of the release}

# Images need the file itself, not GitHub's page about it. A target with a colon is already absolute.
sed -E \
  -e "s|\]\(#|](README.md#|g" \
  -e "s|(!\[[^]]*\])\(([^):]+)\)|\1($repository/raw/$tag/\2)|g" \
  -e "s|\]\(([^):]+)\)|]($repository/blob/$tag/\1)|g" \
  "$(dirname "$0")/../README.md"
