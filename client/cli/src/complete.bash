# Bash splits a word at ":", "=" and "@", and replaces only its last part. Berth needs whole arguments.
_berth_complete() {
    local rest=${COMP_LINE:0:COMP_POINT} arguments=() argument='' part
    for part in "${COMP_WORDS[@]:0:COMP_CWORD+1}"; do
        if [[ -n $argument && ($rest == [[:space:]]* || ${argument: -1}${part:0:1} != *[:=@]*) ]]; then
            arguments+=("$argument")
            argument=''
        fi
        rest=${rest#"${rest%%[![:space:]]*}"}
        argument+=${rest:0:${#part}}
        rest=${rest:${#part}}
    done

    local kept=${argument%"$2"}
    kept=${kept//[\"\']/}
    local COMP_WORDS=("${arguments[@]}" "$kept$2") COMP_CWORD=${#arguments[@]}
    _clap_complete_berth "$1" "$kept$2"
    COMPREPLY=("${COMPREPLY[@]#"$kept"}")
}
