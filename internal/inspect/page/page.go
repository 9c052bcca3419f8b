// Package page has the web pages that show a cluster in a browser: a dashboard at /, and a
// console at /console/, which offers the same tasks as large tiles, for people who cannot use
// a mouse, or their hands.
//
// Both are static files that use the router's API at the same address. They load nothing
// from elsewhere.
//
// The console follows Akram, Tiberii and Betke, "A Customizable Camera-based Human Computer Interaction System Allowing
// People With Disabilities Autonomous Hands Free Navigation of Multiple Computing Tasks" (2006). It leaves out the
// control of other programs.
package page

import (
	"embed"
	"io/fs"
	"net/http"
)

//go:embed files
var files embed.FS

// policy lets the browser connect only to this server.
const policy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'"

// Handler serves the dashboard at / and the console at /console/.
func Handler() http.Handler {
	root, err := fs.Sub(files, "files")
	if err != nil {
		panic(err) // the folder is embedded
	}
	serve := http.FileServerFS(root)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Content-Security-Policy", policy)
		h.Set("Permissions-Policy", "camera=(self), microphone=(), geolocation=()")
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("Referrer-Policy", "no-referrer")
		h.Set("Cache-Control", "no-cache") // the files change with the router's version
		serve.ServeHTTP(w, r)
	})
}
