package command

import (
	"errors"
	"fmt"
	"net/http"
	"net/url"

	"github.com/spf13/cobra"
)

func forgetCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "forget HOST", Short: "Retire a host that has failed and will not return", Args: argCount(1, 1),
		Long: `Retire a host that no longer reports, as "carom remove" there would have. No host takes over its addresses
any more, so they can be given away. Connections that it served, or whose entry host it was, end. The other
hosts learn of it from this one. If the host does return, it joins like a new one.`,
	}
	connect := clientFlag(cmd)
	cmd.ValidArgsFunction = completeHostIDs(connect)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := connect().do(cmd.Context(), "POST", "/api/hosts/"+url.PathEscape(args[0])+"/forget", nil, new(struct{})); err != nil {
			return err
		}
		fmt.Fprintf(sanitizer{cmd.OutOrStdout()}, "%s is retired: no host takes over its addresses.\n", args[0])
		return nil
	}
	return cmd
}

// serveForget retires a host.
func (r *router) serveForget(w http.ResponseWriter, req *http.Request) {
	id := req.PathValue("id")
	if err := r.checkHostID(id); err != nil {
		writeError(w, http.StatusNotFound, err)
		return
	}
	if err := r.node.Forget(id); err != nil {
		writeError(w, http.StatusConflict, errors.New(stripPackageNames(err.Error())))
		return
	}
	writeJSON(w, struct{}{})
}

// forgetHint says what to do about a dead host.
func forgetHint(id string) string {
	return fmt.Sprintf(`if it will not return, run "carom forget %s"`, id)
}
