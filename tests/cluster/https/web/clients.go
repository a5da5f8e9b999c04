// Clients that keep going until they are killed.
package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"time"

	"golang.org/x/net/websocket"
)

const timeout = 30 * time.Second

// load takes a name and the addresses of hosts. Each host has six clients: GET and POST, over HTTP/2, over
// HTTP/1.1 with keep-alive, and over new connections. A line has a client, a request's ID, and a page or an error.
func load(arguments []string) error {
	for _, address := range arguments[1:] {
		for _, method := range []string{http.MethodGet, http.MethodPost} {
			for _, kind := range []string{"h2", "keep-alive", "close"} {
				go repeat(arguments[0], address, method, kind)
			}
		}
	}
	select {}
}

func repeat(name, address, method, kind string) {
	client := &http.Client{Timeout: timeout, Transport: &http.Transport{
		ForceAttemptHTTP2: kind == "h2",
		DisableKeepAlives: kind == "close",
		DialContext: func(context.Context, string, string) (net.Conn, error) {
			return net.DialTimeout("tcp", address+":443", timeout)
		},
	}}
	label := strings.Join([]string{method, address, kind}, "/")
	for number := 0; ; number++ {
		id := fmt.Sprintf("%s/%d/%d", label, os.Getpid(), number)
		page, err := send(client, method, "https://"+name+"/work", id)
		if err != nil {
			page = fmt.Sprintf("error at %s: %q", time.Now().UTC().Format("15:04:05.000"), err)
		}
		log.Println(label, id, page)
		time.Sleep(60 * time.Millisecond)
	}
}

func send(client *http.Client, method, url, id string) (string, error) {
	var body io.Reader
	if method == http.MethodPost {
		body = strings.NewReader(id)
	}
	request, _ := http.NewRequest(method, url, body)
	response, err := client.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s, %s, %v", response.Status, text, err)
	}
	var seen struct{ Page string }
	err = json.Unmarshal(text, &seen)
	return seen.Page, err
}

// socket takes a name and the address of a host. It prints a line for each echo of one WebSocket.
func socket(arguments []string) error {
	stream, err := tls.Dial("tcp", arguments[1]+":443", &tls.Config{ServerName: arguments[0]})
	if err != nil {
		return err
	}
	config, _ := websocket.NewConfig("wss://"+arguments[0]+"/socket", "https://"+arguments[0])
	connection, err := websocket.NewClient(config, stream)
	for ; err == nil; time.Sleep(100 * time.Millisecond) {
		var echo string
		websocket.Message.Send(connection, "echo")
		if err = websocket.Message.Receive(connection, &echo); err == nil {
			log.Println(echo)
		}
	}
	return err
}
