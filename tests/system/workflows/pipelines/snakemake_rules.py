"""Snakemake runs the rules of the Snakefile as Jobs, which share their files through S3."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import boto3
from settings import ADDRESS, CORES, LOAD, NAMESPACE, free_port, serve


def main() -> None:
    port = free_port()
    server = Path(sys.prefix).with_name("s3") / "bin/moto_server"
    serve([str(server), f"--host={ADDRESS}", f"--port={port}"], port)
    url = f"http://{ADDRESS}:{port}"
    s3 = boto3.client("s3", endpoint_url=url, aws_access_key_id="a", aws_secret_access_key="s")
    s3.create_bucket(Bucket="results")
    os.environ["SNAKEMAKE_STORAGE_S3_ACCESS_KEY"] = "a"
    os.environ["SNAKEMAKE_STORAGE_S3_SECRET_KEY"] = "s"
    shutil.copy(Path(__file__).with_name("Snakefile"), ".")
    command = f"""snakemake --executor kubernetes --kubernetes-namespace {NAMESPACE} --jobs 10
        --container-image localhost/snakemake:1 --kubernetes-cpu-scalar {CORES}
        --default-storage-provider s3 --default-storage-prefix s3://results
        --storage-s3-endpoint-url {url} --seconds-between-status-checks 2"""
    if LOAD == "killed":
        subprocess.run([*command.split(), "--retries=0", "sweep"], check=True)
        assert s3.list_objects_v2(Bucket="results", Prefix="sweep/")["KeyCount"] == 200
        return
    subprocess.run(command.split(), check=True)
    result = s3.get_object(Bucket="results", Key="second.txt")["Body"].read()
    assert result.startswith(b"42 from snakejob-"), result


if __name__ == "__main__":
    main()
