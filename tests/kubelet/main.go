// A front for kwok that runs the commands of `kubectl exec` with the kubelet's own streaming code.
// kwok never ends the input of a command, and does not tell its exit code.
//
// Usage: kubelet LISTEN KWOK CERTIFICATE KEY
package main

import (
	"context"
	"crypto/tls"
	"io"
	"log"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/types"
	protocol "k8s.io/apimachinery/pkg/util/remotecommand"
	client "k8s.io/client-go/tools/remotecommand"
	"k8s.io/kubelet/pkg/cri/streaming/remotecommand"
	"k8s.io/utils/exec"
)

// local runs commands on this machine.
type local struct{}

func (local) ExecInContainer(
	ctx context.Context, _ string, _ types.UID, _ string, words []string,
	in io.Reader, out, errors io.WriteCloser, _ bool, _ <-chan client.TerminalSize, _ time.Duration,
) error {
	command := exec.New().CommandContext(ctx, words[0], words[1:]...)
	command.SetStdin(in)
	command.SetStdout(out)
	command.SetStderr(errors)
	return command.Run()
}

func main() {
	listen, kwok, certificate, key := os.Args[1], os.Args[2], os.Args[3], os.Args[4]
	others := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "https", Host: kwok})
	others.Transport = &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	others.FlushInterval = -1
	serve := func(answer http.ResponseWriter, request *http.Request) {
		streams, err := remotecommand.NewOptions(request)
		// kwok has terminals.
		if !strings.HasPrefix(request.URL.Path, "/exec/") || err != nil || streams.TTY {
			others.ServeHTTP(answer, request)
			return
		}
		remotecommand.ServeExec(answer, request, local{}, "", "", "", request.URL.Query()["command"],
			streams, time.Hour, time.Minute, protocol.SupportedStreamingProtocols)
	}
	log.Fatal(http.ListenAndServeTLS(listen, certificate, key, http.HandlerFunc(serve)))
}
