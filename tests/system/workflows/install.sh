#!/bin/bash
# Creates a virtual environment for each tool, because their versions of the Kubernetes client
# exclude each other. Usage: install.sh OUT, with python and uv in the PATH.
set -euo pipefail
cd "$1"
# The date pins all packages that are not named here.
export UV_EXCLUDE_NEWER=2027-01-08T00:00:00Z UV_COMPILE_BYTECODE=1 UV_CACHE_DIR=$PWD/downloads

environment() {
  uv venv --python "$(command -v python)" "$1"
  uv pip install --python "$1" "${@:2}"
}

environment airflow apache-airflow==3.4.1 apache-airflow-providers-cncf-kubernetes==12.1.1
environment dagster dagster==1.13.27 dagster-k8s==0.29.27
environment luigi luigi==3.8.1 pykube-ng==23.6.0
environment parsl 'parsl[kubernetes]==2026.12.14'
environment prefect prefect==3.10.0 prefect-kubernetes==0.8.1
environment snakemake snakemake==9.27.2 snakemake-executor-plugin-kubernetes==0.5.1 \
  snakemake-storage-plugin-s3==0.3.6
environment s3 'moto[s3]==5.2.7' flask flask-cors
rm -r downloads
