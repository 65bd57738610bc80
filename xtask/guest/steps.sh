#!/bin/bash
# steps.sh FUNCTION [ARGUMENT...]: runs one step of xtask/src/vm/scenarios.rs. The first command that fails ends the
# step. Bash ignores failures inside a function that is used as a condition, so `retry` takes only simple checks.
# shellcheck disable=SC1091
set -Eeuo pipefail
shopt -s inherit_errexit
trap 'echo "failed: $BASH_COMMAND (${BASH_SOURCE[0]##*/}:$LINENO)" >&2' ERR

cd /mnt/test
. ./variables
. ./common.sh
. ./system.sh
. ./installer.sh
. ./workload.sh
. ./cluster.sh
. ./packages.sh
. ./profiles.sh
. ./rhel.sh
. ./clock.sh
. ./replication.sh
. ./replication-cost.sh
. ./operations.sh
. ./replica-disks.sh
"$@"
