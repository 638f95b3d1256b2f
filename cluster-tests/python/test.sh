#!/bin/sh
# test.sh BIN PROGRAM: does what the page about gRPC says for Python, with the python in BIN, against a node of PROGRAM.
set -eu
PATH="$(realpath "$1"):$PATH"
program=$(realpath "$2")
cd "$(dirname "$0")"
page=../../src/docs/grpc.md

work=$(mktemp -d)
node=
trap '[ -z "$node" ] || { kill "$node" && wait "$node"; } 2>/dev/null || true; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
cp worker.py "$work"
ln -s "$(realpath ../../proto)" "$work/proto"

mkfifo "$work/ready"
"$program" dev --nodes 1 --dir "$work/dev" >"$work/ready" 2>"$work/log" &
node=$!
read -r export <"$work/ready" || { cat "$work/log" >&2; exit 1; }
export DOS_CLUSTER_ENDPOINTS="${export#*=}"

says() { # WANTED COMMAND...
	wanted=$1
	shift
	said=$("$@")
	[ "$said" = "$wanted" ] || { printf '%s\nsaid:\n%s\nand not:\n%s\n' "$*" "$said" "$wanted" >&2; exit 1; }
}
grep '^python ' "$page" | sed "s/127.0.0.1:7420/$DOS_CLUSTER_ENDPOINTS/" >"$work/commands"
cd "$work"
says 'hello from Python' sh -ex commands
says 'hello from Python
hello from Python' python worker.py "$DOS_CLUSTER_ENDPOINTS"
says 'every worker of job python has checkpoint 0:2' "$program" checkpoint await python 2

# The same node with certificates.
kill "$node" && wait "$node"
"$program" certs create n1.example >/dev/null 2>&1
"$program" certs issue --role writer --job python --worker w1 --out w1.pem >/dev/null 2>&1
"$program" serve --data-dir dev/n1 --certs certs/n1.example --listen "$DOS_CLUSTER_ENDPOINTS" \
	--peer-listen 127.0.0.1:0 --http-listen 127.0.0.1:0 2>log &
node=$!
before=$("$program" --identity w1.pem --timeout 30s journal read python/w1/log)
says "$before
hello from Python" python worker.py "$DOS_CLUSTER_ENDPOINTS" w1.pem
python worker.py "$DOS_CLUSTER_ENDPOINTS" 2>&1 | grep -q PERMISSION_DENIED
