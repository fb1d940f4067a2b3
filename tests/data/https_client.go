// What a Go program asks of an app over HTTPS; it ends with a fault, or with "ok".
package main

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
)

const (
	requests = 1000
	// Go opens further connections for more than a server allows, or waits for ever if it must not.
	atOnce = 100
)

func check(err error) {
	if err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
}

func demand(right bool, format string, values ...any) {
	if !right {
		check(fmt.Errorf(format, values...))
	}
}

func main() {
	url, address := os.Args[1], os.Args[2]
	pem, err := os.ReadFile(os.Args[3])
	check(err)
	roots := x509.NewCertPool()
	demand(roots.AppendCertsFromPEM(pem), "no certificate in %s", os.Args[3])
	var connections atomic.Int32
	dial := func(ctx context.Context, network, _ string) (net.Conn, error) {
		connections.Add(1)
		return (&net.Dialer{}).DialContext(ctx, network, address)
	}
	transport := &http.Transport{
		DialContext:       dial,
		TLSClientConfig:   &tls.Config{RootCAs: roots},
		ForceAttemptHTTP2: true,
	}
	client := &http.Client{Transport: transport}
	ask := func(method, path string, body io.Reader) (string, error) {
		request, err := http.NewRequest(method, url+path, body)
		if err != nil {
			return "", err
		}
		answer, err := client.Do(request)
		if err != nil {
			return "", err
		}
		defer answer.Body.Close()
		data, err := io.ReadAll(answer.Body)
		if err == nil && (answer.StatusCode != 200 || answer.ProtoMajor != 2) {
			err = fmt.Errorf("%s %s: %s %s", method, path, answer.Proto, answer.Status)
		}
		return string(data), err
	}

	page, err := ask("GET", "/", nil)
	check(err)
	demand(strings.Contains(page, "<html"), "no page: %.100s", page)
	data, err := ask("GET", "/bytes/10000000", nil)
	check(err)
	demand(len(data) == 10_000_000, "%d bytes came", len(data))
	// Without its type the length is not known, so that the body ends with its stream.
	upload := io.MultiReader(bytes.NewReader(make([]byte, 10_000_000)))
	told, err := ask("POST", "/echo", upload)
	check(err)
	demand(strings.Contains(told, `"body_length": 10000000`), "uploaded: %.300s", told)

	var waiting sync.WaitGroup
	faults := make(chan error, requests)
	places := make(chan struct{}, atOnce)
	for number := 0; number < requests; number++ {
		places <- struct{}{}
		waiting.Add(1)
		go func(number int) {
			defer waiting.Done()
			defer func() { <-places }()
			path := fmt.Sprintf("/echo?%d", number)
			told, err := ask("GET", path, nil)
			if err == nil && !strings.Contains(told, `"`+path+`"`) {
				err = fmt.Errorf("%s was answered %.300s", path, told)
			}
			if err != nil {
				faults <- err
			}
		}(number)
	}
	waiting.Wait()
	close(faults)
	check(<-faults)
	demand(connections.Load() == 1, "%d connections", connections.Load())

	webSocket(url, dial, roots)
	fmt.Println("ok")
}

// webSocket has a message echoed. Go's client has only HTTP/1.1 for that.
func webSocket(
	url string, dial func(context.Context, string, string) (net.Conn, error), roots *x509.CertPool,
) {
	// A transport with its own dialer does not offer HTTP/2 unless it is forced to.
	transport := &http.Transport{DialContext: dial, TLSClientConfig: &tls.Config{RootCAs: roots}}
	request, err := http.NewRequest("GET", url+"/ws", nil)
	check(err)
	request.Header.Set("Connection", "Upgrade")
	request.Header.Set("Upgrade", "websocket")
	request.Header.Set("Sec-WebSocket-Version", "13")
	request.Header.Set("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ==")
	answer, err := transport.RoundTrip(request)
	check(err)
	demand(answer.StatusCode == 101, "WebSocket: %s", answer.Status)
	stream := answer.Body.(io.ReadWriteCloser)
	defer stream.Close()
	// "hello" under a mask of zeros (RFC 6455 5.3).
	_, err = stream.Write([]byte("\x81\x85\x00\x00\x00\x00hello"))
	check(err)
	echo := make([]byte, 7)
	_, err = io.ReadFull(bufio.NewReader(stream), echo)
	check(err)
	demand(string(echo) == "\x81\x05hello", "echoed: %q", echo)
}
