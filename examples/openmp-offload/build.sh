#!/bin/sh
# Compiles the example for the host and for NVIDIA GPUs: build.sh OUTPUT
#
# The program contains PTX, which the driver compiles for the actual GPU. sm_53 is the oldest GPU that it runs on. The
# GPU compiler supports neither position-independent executables nor the hardening that some distributions enable.
exec gcc -O2 -Wall -fopenmp -foffload=nvptx-none -foffload-options=nvptx-none=-misa=sm_53 \
    -no-pie -fcf-protection=none -fno-stack-protector -o "$1" "$(dirname "$0")/offload.c"
