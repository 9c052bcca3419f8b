package main

import (
	"bytes"
	"fmt"
	"io/fs"
	"os"
)

// A film is the files of one title by name: a playlist, and the files in it.
type film map[string][]byte

// playlist is the name of a film's playlist.
const playlist = "index.m3u8"

// segments is the number of segments in films that this program generates.
const segments = 6

// readFilms reads each folder in dir as a film, or generates small films if dir is "". Each film
// has its own port.
func readFilms(dir string) ([]film, error) {
	if dir == "" {
		var list []film
		for i := range 6 {
			list = append(list, makeFilm(i))
		}
		return list, nil
	}
	root := os.DirFS(dir)
	lists, err := fs.Glob(root, "*/"+playlist)
	if err != nil {
		return nil, err
	}
	if len(lists) < hosts {
		return nil, fmt.Errorf("-films %s has %d folders with an %s: give at least %d", dir, len(lists), playlist, hosts)
	}
	var list []film
	for _, name := range lists {
		of, err := fs.Sub(root, name[:len(name)-len(playlist)-1])
		if err != nil {
			return nil, err
		}
		f := film{}
		files, err := fs.Glob(of, "*")
		for _, file := range files {
			if err == nil {
				f[file], err = fs.ReadFile(of, file)
			}
			if err == nil && len(f[file]) > maxFile {
				err = fmt.Errorf("-films: %s, next to %s, has %d bytes: hosts can only copy files up to %d bytes, so use shorter segments", file, name, len(f[file]), maxFile)
			}
		}
		if err != nil {
			return nil, err
		}
		list = append(list, f)
	}
	return list, nil
}

// maxFile is the largest file that fits into a response of node.Config.Handler, encoded as JSON.
const maxFile = 5 << 20

// makeFilm generates an HLS playlist and its segments, of one second each.
func makeFilm(i int) film {
	f := film{}
	list := "#EXTM3U\n#EXT-X-VERSION:3\n#EXT-X-TARGETDURATION:1\n"
	for k := range segments {
		name := fmt.Sprintf("part%d.ts", k)
		list += "#EXTINF:1,\n" + name + "\n"
		f[name] = bytes.Repeat(fmt.Appendf(nil, "film %d part %d\n", i, k), 1000)
	}
	f[playlist] = []byte(list + "#EXT-X-ENDLIST\n")
	return f
}
