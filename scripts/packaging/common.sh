# shellcheck shell=bash
# What scripts/package and the steps of a release share.

root=$(dirname "$(dirname "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")")")

fail() {
  echo "scripts/package: $1" >&2
  exit 2
}

# Sets $staging to an empty folder that lasts until the script ends.
make_staging() {
  staging=$(mktemp -d)
  trap 'rm -rf "$staging"' EXIT
}

# The commit's time stands in for the current one, so that the same binary gives the same packages.
use_commit_time() {
  SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct)}
  export SOURCE_DATE_EPOCH
}

# version_in FILE: the version that a Cargo.toml, pyproject.toml or package.json of the checkout states.
version_in() {
  sed -nE 's/^(version =|  "version":) "(.*)",?$/\2/p' "$root/$1"
}

# platform_of name|wheel-tag BINARY
platform_of() {
  python3 "$root/scripts/packaging/platform_of.py" "$@"
}

# registry_name HOST/PATH: in lower case, which registries require, although a GitHub owner's name may have capitals.
registry_name() {
  local name
  name=$(printf %s "${1%/}" | tr '[:upper:]' '[:lower:]')
  [[ $name =~ ^[a-z0-9.-]+(:[0-9]+)?(/[a-z0-9._-]+)*$ && ${name%%/*} == *[.:]* ]] ||
    fail "'$1' is not a registry's host and path, such as ghcr.io/owner"
  echo "$name"
}

# need_release_tools PROGRAM...
need_release_tools() {
  local program
  for program; do
    command -v "$program" >/dev/null ||
      fail "$program is missing; run 'scripts/package install-tools', and add the folder that it prints to the PATH"
  done
}

# The tar of macOS cannot sort, or set owners and times.
if [[ $(uname) == Darwin ]]; then gnu_tar=gtar; else gnu_tar=tar; fi

# tar_as OWNER ARGUMENT...: tar without the builder's user, clock and directory order.
tar_as() {
  "$gnu_tar" --owner="$1" --group="$1" --numeric-owner --sort=name --mtime="@$SOURCE_DATE_EPOCH" "${@:2}"
}

# A function for jq: where an OCI layout keeps what a descriptor names.
# shellcheck disable=SC2034
jq_blob='def blob: "blobs/" + (.digest | sub(":"; "/"));'
