// An application that shows exactly what a proxy sent, and has odd responses.
package main

import (
	"bufio"
	"fmt"
	"io"
	"log"
	"net"
	"net/http/httputil"
	"net/textproto"
	"strconv"
	"strings"
)

const okHead = "HTTP/1.1 200 OK\r\nConnection: close\r\n"

// The whole responses for some paths.
var oddResponses = map[string]string{
	"/cookies":  okHead + strings.Repeat("Set-Cookie: a=1\r\n", 360) + "Set-Cookie: last=1\r\n\r\n",
	"/fields":   okHead + strings.Repeat("A: 1\r\n", 600) + "\r\n",
	"/large":    okHead + "A: " + strings.Repeat("a", 70_000) + "\r\n\r\n",
	"/lower":    okHead + "x-request-id: 1\r\n\r\n",
	"/folded":   okHead + "A: one\r\n two\r\n\r\n",
	"/spaced":   okHead + "A : one\r\n\r\n",
	"/misnamed": okHead + "Bad Name: one\r\nA: two\r\n\r\n",
	"/hints":    "HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n" + okHead + "\r\n",
	"/trailers": okHead + "Trailer: Sum\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\nSum: 42\r\n\r\n",
	"/old":      "HTTP/1.0 200 OK\n\nold",
	"/status":   "HTTP/1.1 599\r\nConnection: close\r\n\r\n",
}

// mirror listens on port 8080, and responds with the request as it arrived.
func mirror([]string) error {
	listener, err := net.Listen("tcp", ":8080")
	if err != nil {
		return err
	}
	log.Println("listening")
	for {
		connection, err := listener.Accept()
		if err != nil {
			return err
		}
		go reflect(connection)
	}
}

func reflect(connection net.Conn) {
	defer connection.Close()
	var seen strings.Builder
	reader := bufio.NewReader(io.TeeReader(connection, &seen))
	lines := textproto.NewReader(reader)
	line, _ := lines.ReadLine()
	headers, _ := lines.ReadMIMEHeader()
	if headers.Get("Expect") != "" {
		io.WriteString(connection, "HTTP/1.1 100 Continue\r\n\r\n")
	}
	if headers.Get("Transfer-Encoding") != "" {
		io.Copy(io.Discard, httputil.NewChunkedReader(reader))
		lines.ReadMIMEHeader()
	}
	length, _ := strconv.ParseInt(headers.Get("Content-Length"), 10, 64)
	io.CopyN(io.Discard, reader, length)

	if response, isOdd := oddResponses[strings.TrimSuffix(strings.TrimPrefix(line, "GET "), " HTTP/1.1")]; isOdd {
		io.WriteString(connection, response)
		return
	}
	fmt.Fprintf(connection, "%sContent-Length: %d\r\n\r\n%s", okHead, seen.Len(), seen.String())
}
