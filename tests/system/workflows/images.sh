#!/bin/bash
# Writes images.tar, with the image localhost/TOOL:1 for each tool whose pods run its Python code.
# Usage: images.sh BUSYBOX_ARCHIVE TOOLS PREFECT_FLOW. Python and the virtual environments have the
# same paths in the images as on the host.
set -euo pipefail
tools=$(realpath "$2")
python=$(realpath "$tools/parsl/bin/python")
mkdir -p root/{etc,flows} image

# layer TAR_ARGUMENT…: prints the digest of a new layer, which is also the name of its file.
layer() {
  local digest
  digest=$(tar --owner=0 --group=0 --mode=go+rX -c "$@" | tee layer | sha256sum | cut -c-64)
  mv layer "image/$digest"
  echo "$digest"
}

tar -xOf "$1" layer.tar | tar -C root --no-same-owner -xp
# Parsl and Snakemake need Bash. Python brings all its libraries except those of the C library.
cp --remove-destination "$(command -v bash)" root/bin/
libc=$(ldd root/bin/bash | grep -o '/[^ ]*/libc\.so[^ ]*')
ldd root/bin/bash | grep -o '/[^ ]*' | xargs cp --parents --dereference -t root \
  "${libc%/*}"/lib{dl.so.2,m.so.6,pthread.so.0,rt.so.1,util.so.1}
# Snakemake installs its storage plugin in each pod. The image has it, and pods cannot reach PyPI.
printf '#!/bin/sh\n' | install /dev/stdin root/bin/pip
# Airflow ends its sidecar with pgrep, which busybox lacks. Its way without one has a race.
printf '#!/bin/sh\necho 1\n' | install /dev/stdin root/bin/pgrep
echo 'root:x:0:0::/tmp:/bin/sh' >root/etc/passwd
cp "$3" root/flows/
prefix=${python%/bin/*}
base=$(layer -C root . -C / --exclude={'*.a','lib'{python,tcl,tk}'*',site-packages} \
  "${prefix#/}"/{bin/python{,3,"${python##*/python}"},lib,share/zoneinfo})

entries=()
for tool in dagster parsl prefect snakemake; do
  # Packages that no pod uses would double the time of the import.
  files=("${tools#/}/$tool"/{bin,pyvenv.cfg,lib})
  [ $tool != dagster ] || files[2]+=/${python##*/}/site-packages/dagster_pipes
  own=$(layer -C / --no-wildcards-match-slash --exclude='site-packages/*kubernetes*' \
    "${files[@]}")
  cat >"image/$tool.json" <<END
{"architecture": "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')", "os": "linux",
 "config": {"Env": ["PATH=$tools/$tool/bin:/bin"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$base", "sha256:$own"]}}
END
  entries+=("{\"Config\": \"$tool.json\", \"RepoTags\": [\"localhost/$tool:1\"],
    \"Layers\": [\"$base\", \"$own\"]}")
done
(IFS=, && echo "[${entries[*]}]") >image/manifest.json
tar -C image -cf images.tar .
rm -r root image
