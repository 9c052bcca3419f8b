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
		Use: "forget HOST", Short: "Retire a host that has failed and will not return", Args: takes(1, 1),
		Long: `Retire a host that no longer reports, as "carom remove" there would have. No host answers at its addresses
any more, so they can be given away. Connections that were dialled there or served there end. The other
hosts learn of it from this one. If the host does return, it joins like a new one.`,
	}
	ask := clientFlag(cmd)
	cmd.ValidArgsFunction = hostNames(ask)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := ask().do(cmd.Context(), "POST", "/api/hosts/"+url.PathEscape(args[0])+"/forget", nil, new(struct{})); err != nil {
			return err
		}
		fmt.Fprintf(plain{cmd.OutOrStdout()}, "%s is retired: no host takes over its addresses.\n", args[0])
		return nil
	}
	return cmd
}

// serveForget retires a host.
func (r *router) serveForget(w http.ResponseWriter, req *http.Request) {
	id := req.PathValue("id")
	if err := r.knowsHost(id); err != nil {
		refuse(w, http.StatusNotFound, err)
		return
	}
	if err := r.node.Forget(id); err != nil {
		refuse(w, http.StatusConflict, errors.New(inWords(err.Error())))
		return
	}
	answer(w, struct{}{})
}

// forgetHint says what to do about a dead host.
func forgetHint(id string) string {
	return fmt.Sprintf(`if it will not return, run "carom forget %s"`, id)
}
