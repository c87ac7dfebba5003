# VMs as OVA files.

# Downloads an export. The file appears only when it is complete.
function Receive-Export([string] $Name, [string] $File) {
    $partial = "$File.$([guid]::NewGuid()).exporting"
    try {
        $stream = Invoke-FileAction $File { [IO.File]::Create($partial) }
        try { Invoke-Api GET (Format-Path '/exports/{0}' $Name) -Download $stream } finally { $stream.Dispose() }
        Invoke-FileAction $File { [IO.File]::Move($partial, $File) }
    }
    finally { if ([IO.File]::Exists($partial)) { [IO.File]::Delete($partial) } }
}

# Uploads an OVA, and returns the number of the task that converts it.
function Send-Appliance([string] $File, [hashtable] $Request) {
    # A refusal can get lost while the file is still being sent.
    $null = Invoke-Api POST /import-plan @{ name = $Request.name; storage = $Request.storage; vm = $Request.vm }
    $query = $Request + @{ source = [IO.Path]::GetFileName($File) }
    $query.Remove('vm')
    foreach ($option in $Request.vm.GetEnumerator()) { $query["vm.$($option.Key)"] = $option.Value }
    $stream = Invoke-FileAction $File { [IO.File]::OpenRead($File) }
    try { (Invoke-Api POST /upload -Query $query -Upload $stream).task } finally { $stream.Dispose() }
}

function Export-BwVM {
    <#
    .SYNOPSIS
    Exports VMs that are not running as OVA files, and returns the files.
    .PARAMETER Path
    The directory on this computer that gets NAME.ova for each VM. It must exist.
    .PARAMETER Storage
    Where a node writes the OVA before it is downloaded. The default is the storage of the VM's first disk.
    .EXAMPLE
    Export-BwVM web-1 -Path ./exports
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType([IO.FileInfo])]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [Parameter(Mandatory, Position = 1)] [string] $Path,
        [string] $Storage
    )
    process {
        $directory = $PSCmdlet.GetUnresolvedProviderPathFromPSPath($Path)
        Invoke-ForEach $PSCmdlet VM $VM {
            param($target)
            $file = Join-Path $directory "$($target.Name).ova"
            if (-not [IO.Directory]::Exists($directory)) { throw (Get-Failure not_found "there is no directory $directory" 'create it, or give another -Path') }
            if (Test-Path -LiteralPath $file) { throw (Get-Failure already_exists "$file already exists" 'delete it, or give another -Path') }
            if (-not $PSCmdlet.ShouldProcess($target.Name, "Export the VM to $file")) { return }
            $name = (Invoke-Work "export $($target.Name)" (Format-Path '/vms/{0}/export' $target.Id) @{ storage = $Storage }).volume.name
            try { Receive-Export $name $file }
            finally {
                try { $null = Invoke-Api DELETE (Format-Path '/volumes/export/{0}' $name) }
                catch [BellwetherException] { Write-Verbose "the cluster keeps the export $name for a day: $($_.Exception.Message)" }
            }
            Get-Item -LiteralPath $file
        }
    }
}

function Import-BwVM {
    <#
    .SYNOPSIS
    Creates a VM from an OVA, and returns it.
    .PARAMETER Path
    An OVA file on this computer.
    .PARAMETER Uri
    An OVA that a node downloads. It needs the permission volume.fetch.
    .PARAMETER Name
    The default is made from the name of the file, or with -Uri from the name in the OVA.
    .PARAMETER Memory
    In bytes, such as 4GB. The default is that of the OVA, as for -Vcpus.
    .PARAMETER Network
    The network for all its NICs. By default that is the network named default, if it exists.
    .PARAMETER Checksum
    That of the OVA: sha256:HEX or sha512:HEX.
    .PARAMETER Detach
    Returns the task instead of waiting for it. A file is uploaded first.
    .EXAMPLE
    Get-ChildItem ./exports/*.ova | Import-BwVM -Network lan
    .EXAMPLE
    Import-BwVM -Uri https://example.org/wiki.ova -Name wiki -Start
    #>
    [CmdletBinding(SupportsShouldProcess, DefaultParameterSetName = 'File')]
    [OutputType('Bellwether.VM', 'Bellwether.Task')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline, ParameterSetName = 'File')] [string] $Path,
        [Parameter(Mandatory, ParameterSetName = 'Uri')] [uri] $Uri,
        [string] $Name,
        [uint64] $Memory,
        [ValidateRange(1, 64)] [int] $Vcpus,
        [string] $Storage,
        [string] $Network,
        [string] $Pool,
        [string] $Checksum,
        [switch] $Start,
        [Alias('NoWait')] [switch] $Detach
    )
    process {
        # The password and the query of a URL can be secrets.
        $source = $Uri ? "$($Uri.Host)$($Uri.AbsolutePath)" : $PSCmdlet.GetUnresolvedProviderPathFromPSPath($Path)
        Invoke-Reported $PSCmdlet $source {
            $request = @{ kind = 'vm'; name = $Name; storage = $Storage; checksum = $Checksum; vm = @{ network = $Network; pool = $Pool; start = [bool] $Start } }
            if ($Memory) { $request.vm.memory_mib = ConvertTo-MiB $Memory }
            if ($Vcpus) { $request.vm.vcpus = $Vcpus }
            if (-not $PSCmdlet.ShouldProcess($source, 'Import the OVA as a VM')) { return }
            if ($Uri) { $result = Invoke-Work "import $source" /import ($request + @{ url = $Uri.OriginalString }) -Detach:$Detach }
            else {
                if (-not $Name) { $request.name = ([IO.Path]::GetFileNameWithoutExtension($source) -creplace '[^A-Za-z0-9]+', '-').Trim('-') }
                $task = Send-Appliance $source $request
                $result = $Detach ? (Read-Task $task) : (Read-TaskResult (Wait-Task $task))
                foreach ($note in $result.notes) { Write-Warning $note }
            }
            if ($Detach) { return $result }
            if ($result.start_task) { $null = Wait-Task $result.start_task }
            Read-VM $result.vm_id
        }
    }
}
