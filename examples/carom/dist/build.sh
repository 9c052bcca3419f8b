#!/bin/sh
# build.sh VERSION [FOLDER] builds the Debian package for this machine's architecture in FOLDER, by default
# the current one. VERSION is, for example, 0.1.0.
set -eu
VERSION=$1
to=$(realpath "${2:-.}")
cd "$(dirname "$0")"
BUILD=$(mktemp -d)
trap 'rm -rf "$BUILD"' EXIT
ARCH=$(go env GOARCH)
export VERSION ARCH BUILD

CGO_ENABLED=0 go build -trimpath -ldflags "-s -w -X github.com/carom-dpr/carom/internal/command.release=v$VERSION" -o "$BUILD/carom" ..
mkdir "$BUILD/man"
"$BUILD/carom" man "$BUILD/man"
gzip -9n "$BUILD"/man/*
for shell in bash zsh fish; do
	"$BUILD/carom" completion $shell >"$BUILD/$shell"
done
go run github.com/goreleaser/nfpm/v2/cmd/nfpm@v2.48.0 package --packager deb --target "$to"
