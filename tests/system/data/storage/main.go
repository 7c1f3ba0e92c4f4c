// Storage stands in for a CSI driver and its sidecars, with a directory for each volume and
// snapshot. It runs beside the kubelet, and reaches the API server through `kubectl proxy`.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	driver   = "storage.test.krake.dev"
	root     = "/tmp/storage/"
	server   = "http://127.0.0.1:18001"
	volumes  = "/api/v1/persistentvolumes"
	group    = "/apis/snapshot.storage.k8s.io/v1"
	contents = group + "/volumesnapshotcontents"
)

type object = map[string]any

// at returns the value at a path in an object, or nil.
func at(value any, path ...string) any {
	for _, key := range path {
		fields, _ := value.(object)
		value = fields[key]
	}
	return value
}

func text(value any, path ...string) string {
	found, _ := at(value, path...).(string)
	return found
}

func request(method, path string, body any) (answer object, err error) {
	var content io.Reader
	if body != nil {
		encoded, _ := json.Marshal(body)
		content = bytes.NewReader(encoded)
	}
	question, _ := http.NewRequest(method, server+path, content)
	if method == http.MethodPatch {
		question.Header.Set("Content-Type", "application/merge-patch+json")
	}
	response, err := http.DefaultClient.Do(question)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if err = json.NewDecoder(response.Body).Decode(&answer); response.StatusCode >= 300 {
		err = fmt.Errorf("%s %s: %s", method, path, text(answer, "message"))
	}
	return answer, err
}

func shell(script string, arguments ...string) error {
	output, err := exec.Command("sh", append([]string{"-c", script}, arguments...)...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s: %w: %s", script, err, output)
	}
	return nil
}

// signalUsers sends a signal to the processes of all containers that mount a volume.
func signalUsers(volume string, signal syscall.Signal) {
	own, _ := os.Readlink("/proc/self/ns/pid")
	processes, _ := filepath.Glob("/proc/[0-9]*")
	for _, process := range processes {
		space, _ := os.Readlink(process + "/ns/pid")
		mounts, _ := os.ReadFile(process + "/mountinfo")
		if space != own && strings.Contains(string(mounts), "/storage/"+volume) {
			pid, _ := strconv.Atoi(filepath.Base(process))
			_ = syscall.Kill(pid, signal)
		}
	}
}

func provision(claim any) error {
	name, spec := "pvc-"+text(claim, "metadata", "uid"), at(claim, "spec")
	asked := text(claim, "metadata", "annotations", "volume.kubernetes.io/storage-provisioner")
	if _, err := os.Stat(root + name); asked != driver || text(spec, "volumeName") != "" || err == nil {
		return nil
	}
	namespace := text(claim, "metadata", "namespace")
	script, source := `mkdir -m 755 "$0"`, ""
	if origin := text(spec, "dataSource", "name"); origin != "" {
		snapshot, err := request("GET", group+"/namespaces/"+namespace+"/volumesnapshots/"+origin, nil)
		if err != nil || at(snapshot, "status", "readyToUse") != true {
			return err
		}
		script, source = `cp -al "$1" "$0"`, text(snapshot, "status", "boundVolumeSnapshotContentName")
	}
	class, err := request("GET", "/apis/storage.k8s.io/v1/storageclasses/"+text(spec, "storageClassName"), nil)
	if err == nil {
		err = shell(script, root+name, root+source)
	}
	if err != nil {
		return err
	}
	_, err = request("POST", volumes, object{
		"metadata": object{"name": name, "annotations": object{"pv.kubernetes.io/provisioned-by": driver}},
		"spec": object{
			"claimRef": object{"namespace": namespace, "name": at(claim, "metadata", "name"),
				"uid": at(claim, "metadata", "uid")},
			"storageClassName":              at(spec, "storageClassName"),
			"accessModes":                   at(spec, "accessModes"),
			"capacity":                      at(spec, "resources", "requests"),
			"persistentVolumeReclaimPolicy": at(class, "reclaimPolicy"),
			"csi":                           object{"driver": driver, "volumeHandle": name},
		}})
	return err
}

func reclaim(volume any) error {
	name := text(volume, "metadata", "name")
	if text(volume, "spec", "csi", "driver") != driver || text(volume, "status", "phase") != "Released" ||
		text(volume, "spec", "persistentVolumeReclaimPolicy") != "Delete" {
		return nil
	}
	if err := os.RemoveAll(root + name); err != nil {
		return err
	}
	_, err := request("DELETE", volumes+"/"+name, nil)
	return err
}

// snapshot stops the writers while it copies, because a directory has no atomic snapshots.
// It fails while the file `unsupported` exists.
func snapshot(content any) (err error) {
	name, volume := text(content, "metadata", "name"), text(content, "spec", "source", "volumeHandle")
	if at(content, "metadata", "deletionTimestamp") != nil {
		if err = os.RemoveAll(root + name); err == nil {
			_, err = request("PATCH", contents+"/"+name, object{"metadata": object{"finalizers": nil}})
		}
	} else if _, missing := os.Stat(root + "unsupported"); at(content, "status") == nil && missing == nil {
		failure := object{"message": "this volume has no snapshots"}
		_, err = request("PATCH", contents+"/"+name+"/status", object{"status": object{"readyToUse": false, "error": failure}})
	} else if at(content, "status") == nil {
		// The second signal reaches processes that were forked during the first one.
		signalUsers(volume, syscall.SIGSTOP)
		signalUsers(volume, syscall.SIGSTOP)
		status := object{"snapshotHandle": name, "readyToUse": true, "creationTime": time.Now().UnixNano()}
		err = shell(`rm -rf "$1" && cp -a "$0" "$1"`, root+volume, root+name)
		signalUsers(volume, syscall.SIGCONT)
		if err == nil {
			_, err = request("PATCH", contents+"/"+name+"/status", object{"status": status})
		}
	}
	return err
}

func main() {
	if err := os.MkdirAll(root, 0o755); err != nil {
		log.Fatal(err)
	}
	serveKubelet()
	for range time.Tick(500 * time.Millisecond) {
		for path, reconcile := range map[string]func(any) error{
			"/api/v1/persistentvolumeclaims": provision, volumes: reclaim, contents: snapshot,
		} {
			list, _ := request("GET", path, nil)
			items, _ := at(list, "items").([]any)
			for _, item := range items {
				if err := reconcile(item); err != nil {
					log.Print(err)
				}
			}
		}
	}
}
