# shellcheck shell=bash
# The functions that a page's hidden steps can use. run_page.py loads this file before the first step.
shopt -s expand_aliases

# Starts a lab with the given options of `regent lab up`. Afterwards a plain `regent COMMAND` talks to that lab, so a page
# can show the commands that a reader types on a real cluster. ROLE selects another identity of the lab.
use_lab() {
  LAB=$SCRATCH/lab
  command regent lab up --dir "$LAB" "$@" || return
  # shellcheck disable=SC2317
  regent() {
    case $1 in
      lab | demo | deploy | pki) command regent "$@" ;;
      *) command regent lab exec --dir "$LAB" --as "${ROLE:-admin}" -- "$@" ;;
    esac
  }
}
