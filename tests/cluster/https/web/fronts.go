// Servers in front of the hosts and of the CA.
package main

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"time"
)

// cdn takes its own address, that of a host, a certificate and a key. It redirects all of port 80 to port 443, where
// it ends TLS and forwards to the host's port 80.
func cdn(arguments []string) error {
	plain, err := net.Listen("tcp", arguments[0]+":80")
	if err != nil {
		return err
	}
	secure, err := net.Listen("tcp", arguments[0]+":443")
	if err != nil {
		return err
	}
	log.Println("listening")
	go http.Serve(plain, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		http.Redirect(w, r, "https://"+strings.TrimSuffix(r.Host, ":80")+r.RequestURI, http.StatusMovedPermanently)
	}))
	origin := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: arguments[1]})
	return http.ServeTLS(secure, origin, arguments[2], arguments[3])
}

// acme takes its own address, pebble's directory URL, a certificate and a key. It adds what pebble lacks: the
// first order meets a rate limit of 20 s, and the first certificate is due 35 s after the first request for its
// renewal information. It prints each such request with its time in milliseconds.
func acme(arguments []string) error {
	directory, _ := url.Parse(arguments[1])
	pebble := &url.URL{Scheme: "https", Host: directory.Host}
	var lock sync.Mutex
	hasLimited, due := false, map[string]time.Time{}
	http.Handle("/", httputil.NewSingleHostReverseProxy(pebble))
	http.Handle(directory.Path, adding(pebble, "renewalInfo", "https://"+arguments[0]+"/renewal-info"))
	http.HandleFunc("/order-plz", func(w http.ResponseWriter, r *http.Request) {
		lock.Lock()
		defer lock.Unlock()
		log.Println("order", time.Now().UnixMilli())
		if hasLimited {
			replaces := readReplaces(r)
			if _, isKnown := due["/renewal-info/"+replaces]; isKnown {
				log.Println("replaces", time.Now().UnixMilli())
			}
			adding(pebble, "replaces", replaces).ServeHTTP(w, r)
			return
		}
		hasLimited = true
		w.Header().Set("Content-Type", "application/problem+json")
		w.Header().Set("Retry-After", "20")
		w.WriteHeader(http.StatusTooManyRequests)
		io.WriteString(w, `{"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many orders", "status": 429}`)
	})
	http.HandleFunc("/renewal-info/", func(w http.ResponseWriter, r *http.Request) {
		lock.Lock()
		defer lock.Unlock()
		log.Println("renewal-info", time.Now().UnixMilli())
		if len(due) == 0 {
			due[r.URL.Path] = time.Now().Add(35 * time.Second)
		}
		start, isFirst := due[r.URL.Path]
		if !isFirst {
			start = time.Now().Add(24 * time.Hour)
		}
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("Retry-After", "21600")
		window := map[string]time.Time{"start": start.UTC(), "end": start.Add(2 * time.Second).UTC()}
		json.NewEncoder(w).Encode(map[string]any{"suggestedWindow": window})
	})
	listener, err := net.Listen("tcp", arguments[0])
	if err != nil {
		return err
	}
	log.Println("listening")
	return http.ServeTLS(listener, nil, arguments[2], arguments[3])
}

// adding forwards requests, and adds a field to each JSON response unless its value is empty.
func adding(target *url.URL, name, value string) http.Handler {
	proxy := httputil.NewSingleHostReverseProxy(target)
	proxy.ModifyResponse = func(response *http.Response) error {
		fields := map[string]any{}
		err := json.NewDecoder(response.Body).Decode(&fields)
		if value != "" {
			fields[name] = value
		}
		text, _ := json.Marshal(fields)
		response.Header.Del("Content-Length")
		response.Body = io.NopCloser(bytes.NewReader(text))
		return err
	}
	return proxy
}

// readReplaces returns the certificate that a new order names, which RFC 9773 wants repeated in the response.
func readReplaces(r *http.Request) string {
	body, _ := io.ReadAll(r.Body)
	r.Body = io.NopCloser(bytes.NewReader(body))
	var fields struct{ Payload, Replaces string }
	json.Unmarshal(body, &fields)
	payload, _ := base64.RawURLEncoding.DecodeString(fields.Payload)
	json.Unmarshal(payload, &fields)
	return fields.Replaces
}
