// The application.
package main

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"golang.org/x/net/websocket"
)

// The page logs what a browser gets through the proxy.
const page = `<!doctype html><script type="module">
document.cookie = "a=1";
document.cookie = "b=2";
const first = (source) => new Promise((done) => source.onmessage = (message) => done(message.data));
const socket = new WebSocket("wss://" + location.host + "/socket");
socket.onopen = () => socket.send("echo");
const results = await Promise.all([
    performance.getEntriesByType("navigation")[0].nextHopProtocol,
    first(socket),
    first(new EventSource("/events")),
    fetch("/").then((response) => response.json()).then((seen) => seen.headers.Cookie.join("|")),
]);
console.log("results: " + results.join(", "));
</script>`

// serve listens on port 8080. It drops its connections on SIGTERM, so only draining can save a request.
func serve([]string) error {
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, syscall.SIGTERM)
	go func() { <-stop; os.Exit(0) }()
	http.HandleFunc("/", describe)
	http.HandleFunc("/page", func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, page) })
	http.Handle("/socket", websocket.Handler(func(connection *websocket.Conn) { io.Copy(connection, connection) }))
	// The stream never ends, so a proxy that buffers it delivers nothing.
	http.HandleFunc("/events", func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		io.WriteString(w, "data: event\n\n")
		w.(http.Flusher).Flush()
		<-r.Context().Done()
	})
	http.HandleFunc("/upload", func(w http.ResponseWriter, r *http.Request) {
		hash := sha256.New()
		io.Copy(hash, r.Body)
		fmt.Fprintf(w, "%x", hash.Sum(nil))
	})
	http.HandleFunc("/strain", strain)
	return http.ListenAndServe(os.Getenv("ADDRESS")+":8080", nil)
}

var hoard []byte

// strain misbehaves as $STRAIN says.
func strain(http.ResponseWriter, *http.Request) {
	switch os.Getenv("STRAIN") {
	case "processor":
		for start := time.Now(); time.Since(start) < time.Second; {
		}
	case "memory":
		hoard = bytes.Repeat([]byte{1}, 128<<20)
	case "delay":
		time.Sleep(1500 * time.Millisecond)
	}
}

// describe responds with $PAGE and the request. It first appends the body of a POST to /journal/posts.
// If $QUERY is set, a request for /work fails unless that statement succeeds.
func describe(w http.ResponseWriter, r *http.Request) {
	if statement := os.Getenv("QUERY"); statement != "" && r.URL.Path == "/work" {
		if err := query(statement); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
	}
	if r.Method == http.MethodPost {
		body, _ := io.ReadAll(r.Body)
		journal, err := os.OpenFile("/journal/posts", os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		journal.Write(append(body, '\n'))
		journal.Close()
	}
	// A fault is then likely to meet an open request.
	if r.URL.Path == "/work" {
		time.Sleep(40 * time.Millisecond)
	}
	json.NewEncoder(w).Encode(map[string]any{
		"page": os.Getenv("PAGE"), "host": r.Host, "target": r.RequestURI, "headers": r.Header,
	})
}
